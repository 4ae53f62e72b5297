"""Patroni 3.0.2 with PostgreSQL 15: databases elect their leader through raftreg, again after kill -9."""

import json
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cluster import Cluster, Node, free_ports, wait_until
from tests.interop.acl_cluster import closed
from tests.interop.haproxy import rolling_restart, three_hosts
from tests.interop.installed import POSTGRES, needs, needs_program, python_of, takes_long

pytestmark = [needs("patroni"), needs_program(POSTGRES / "postgres"), takes_long()]
_WAIT_S = 120.0
_CONFIG = """
scope: pgtest
name: {name}
restapi: {{listen: "127.0.0.1:{rest}", connect_address: "127.0.0.1:{rest}"}}
consul: {{host: "127.0.0.1:{http}", register_service: true{more}}}
bootstrap:
  dcs: {{ttl: 20, loop_wait: 2, retry_timeout: 5}}
  initdb: [{{encoding: UTF8}}, {{auth: trust}}]
  pg_hba: ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"]
postgresql:
  listen: 127.0.0.1:{port}
  connect_address: 127.0.0.1:{port}
  data_dir: {folder}/data
  bin_dir: {binaries}
  pgpass: {folder}/pgpass
  authentication: {{superuser: {{username: postgres}}, replication: {{username: postgres}}}}
  parameters: {{unix_socket_directories: {folder}, fsync: "off", shared_buffers: 16MB, max_connections: 20}}
"""


@dataclass(slots=True)
class Database:
    """One Patroni with its PostgreSQL."""

    name: str
    folder: Path
    rest: int
    port: int
    process: subprocess.Popen[bytes] = field(repr=False)

    def role(self) -> str:
        """Return the role from Patroni's REST API, or "" if it does not respond."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.rest}/patroni", timeout=5) as answer:
                status: Any = json.loads(answer.read())
        except (OSError, ValueError):
            return ""
        return str(status["role"]) if status.get("state") == "running" else ""

    def sql(self, statement: str) -> str:
        """Run a statement; what it gave. AssertionError if it failed."""
        command = [str(POSTGRES / "psql"), "-h", "127.0.0.1", "-p", str(self.port), "-U", "postgres", "-Atc"]
        done = subprocess.run([*command, statement], capture_output=True, text=True, timeout=30, check=False)
        assert 0 == done.returncode, done.stderr
        return done.stdout.strip()

    def kill(self) -> None:
        """kill -9 of Patroni and of its PostgreSQL."""
        pid_file = self.folder / "data" / "postmaster.pid"
        self.process.kill()
        self.process.wait(timeout=30)
        if pid_file.exists():
            os.kill(int(pid_file.read_text().split()[0]), signal.SIGKILL)


def _as_whom() -> tuple[str, ...]:
    """Return how to run as another user, since PostgreSQL will not run as root. Read access is preserved."""
    if os.geteuid() != 0:
        return ()
    user = pwd.getpwnam("postgres")
    reading = ("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
    return ("setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups", *reading)


def _start(name: str, folder: Path, http: int, more: str = "") -> Database:
    folder.mkdir()
    rest, port = free_ports(2)
    text = _CONFIG.format(
        name=name, rest=rest, http=http, more=more, port=port, folder=folder, binaries=POSTGRES
    )
    (folder / "patroni.yml").write_text(text)
    if os.geteuid() == 0:
        owner = pwd.getpwnam("postgres")
        os.chown(folder, owner.pw_uid, owner.pw_gid)
    with (folder.parent / f"{name}.log").open("wb") as log:
        process = subprocess.Popen(
            [*_as_whom(), str(python_of("patroni").with_name("patroni")), str(folder / "patroni.yml")],
            env={"PATH": os.environ["PATH"], "HOME": str(folder)},
            cwd="/",
            stdout=log,
            stderr=log,
        )
    return Database(name, folder, rest, port, process)


@pytest.fixture
def databases(trio: Cluster) -> Iterator[list[Database]]:
    """Three databases, each with another node of raftreg."""
    trio["n1"].request("DELETE", "/v1/kv/service/pgtest/?recurse")
    with _running([node.http for node in trio.nodes.values()]) as started:
        yield started


@contextmanager
def _running(doors: list[int], more: str = "") -> Iterator[list[Database]]:
    """A database for each HTTP port; below /tmp, where their user may go."""
    home = Path(tempfile.mkdtemp(prefix="raftreg-patroni-", dir="/tmp"))
    home.chmod(0o755)
    started: list[Database] = []
    try:
        for number, door in enumerate(doors, start=1):
            started.append(_start(f"pg{number}", home / f"pg{number}", door, more))
        yield started
    except BaseException:
        for path in sorted(home.glob("*.log")):
            print(f"--- {path.name}\n{path.read_text(errors='replace')[-3000:]}")
        raise
    finally:
        for database in started:
            if database.process.poll() is None:
                database.kill()
        wait_until("the databases leave their folder", lambda: _removed(home))


def _removed(folder: Path) -> bool:
    """Whether the folder is gone now. Processes of a killed PostgreSQL write for a moment longer."""
    shutil.rmtree(folder, ignore_errors=True)
    return not folder.exists()


def _leader(databases: list[Database]) -> Database | None:
    roles = {database.name: database.role() for database in databases}
    leading = [database for database in databases if roles[database.name] == "master"]
    return leading[0] if len(leading) == 1 else None


def _lock(node: Node) -> str:
    """Return the holder of the leader lock according to one node, or ""."""
    return node.get("/v1/kv/service/pgtest/leader?raw").text


@pytest.mark.timeout(600)
def test_replica_is_promoted_when_the_primary_dies(trio: Cluster, databases: list[Database]) -> None:
    old = wait_until("a database leads", lambda: _leader(databases), _WAIT_S)
    others = [database for database in databases if database is not old]
    wait_until("the others follow", lambda: all(each.role() == "replica" for each in others), _WAIT_S)
    old.sql("CREATE TABLE rows (n int); INSERT INTO rows SELECT generate_series(1, 1000)")
    wait_until("the others have the rows", lambda: all(_rows(each) == "1000" for each in others), _WAIT_S)
    old.kill()
    new = wait_until("another one leads", lambda: _leader(others), _WAIT_S)
    assert "1000" == new.sql("SELECT count(*) FROM rows")
    new.sql("INSERT INTO rows VALUES (1001)")
    wait_until("it has the lock", lambda: _lock(trio["n1"]) == new.name, _WAIT_S)


@pytest.mark.timeout(600)
def test_primary_survives_the_loss_of_the_raftreg_leader(trio: Cluster, databases: list[Database]) -> None:
    leading = wait_until("a database leads", lambda: _leader(databases), _WAIT_S)
    node = trio.leader()
    served_by = {f"pg{number}": each for number, each in enumerate(trio.nodes.values(), start=1)}
    door = served_by[leading.name]
    if door is node:  # the database's own node may stay up; only the leader dies
        node = trio.followers()[0]
    # A database becomes primary before it announces that to the others.
    wait_until("it has the lock", lambda: _lock(door) == leading.name, _WAIT_S)
    node.kill()
    try:
        leading.sql("CREATE TABLE survivors (n int)")
        wait_until("it still leads", lambda: leading.role() == "master", 30)
        assert leading.name == _lock(door)
    finally:
        trio.start(node.name)


@needs("haproxy")
@pytest.mark.slow_client
@pytest.mark.timeout(600)
@pytest.mark.parametrize("checks", ["", ", checks: [serfHealth]"], ids=["default", "serfHealth"])
def test_primary_survives_a_rolling_restart(trio: Cluster, tmp_path: Path, checks: str) -> None:
    """Each database reaches the nodes through HAProxy. By default, Patroni's sessions have no checks."""
    trio["n1"].request("DELETE", "/v1/kv/service/pgtest/?recurse")
    with three_hosts(trio, tmp_path) as ports, _running(ports[:2], checks) as databases:
        primary = wait_until("a database leads", lambda: _leader(databases), _WAIT_S)
        (replica,) = (database for database in databases if database is not primary)
        wait_until("the other follows", lambda: replica.role() == "replica", _WAIT_S)

        def state() -> tuple[object, ...]:
            """A demotion restarts PostgreSQL, even if the same database is promoted again."""
            lock = trio["n1"].get("/v1/kv/service/pgtest/leader").json()
            return lock, primary.sql("SELECT pg_postmaster_start_time(), pg_is_in_recovery()")

        before = state()
        rolling_restart(trio)
        # Let each Patroni run two more loops.
        time.sleep(4)
        assert before == state()
        assert ("master", "replica") == (primary.role(), replica.role())


@pytest.mark.timeout(600)
def test_documented_acl_permissions_are_sufficient() -> None:
    written = ('key_prefix "service/pgtest/"', 'session_prefix ""', 'service "pgtest"')
    rules = "".join(f'{one} {{ policy = "write" }}\n' for one in written)
    rules += 'agent_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }\n'
    with closed(rules) as node, _running([node.port] * 2, f', token: "{node.token}"') as databases:
        old = wait_until("a database leads", lambda: _leader(databases), _WAIT_S)
        (other,) = (database for database in databases if database is not old)
        wait_until("the other follows", lambda: other.role() == "replica", _WAIT_S)
        wait_until(
            "both are registered", lambda: len(node.call("GET", "/v1/catalog/service/pgtest")) == 2, 60
        )
        old.kill()
        wait_until("the other leads", lambda: _leader([other]), _WAIT_S)
        assert set() == node.missing()


def _rows(database: Database) -> str:
    try:
        return database.sql("SELECT count(*) FROM rows")
    except AssertionError:
        return ""
