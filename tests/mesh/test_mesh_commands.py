"""`raftreg mesh`, and the warning of `raftreg doctor`."""

import json
import shlex
import ssl
import subprocess
import sys
from contextlib import closing
from unittest.mock import Mock

import pytest

from raftreg.api.endpoints.mesh.ca import is_open_to_anyone
from raftreg.cli.common.transport import CommandFailed, Unreachable
from raftreg.cli.mesh.certificate_directory import CertificateDirectory
from raftreg.cli.mesh.group import _Renewal
from raftreg.model.acl import ANONYMOUS
from tests.access.populated_node import furnish, grant
from tests.access.test_tables import ADMIN
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.cli.test_cli import Runner
from tests.dev_node import DevNode
from tests.e2e.cluster import wait_until
from tests.processes import is_running, script_with_child, started_child

FILES = ("cert.pem", "key.pem", "ca.pem")


@pytest.fixture
def cli():
    with DevNode() as node:
        yield Runner(node.address)


@pytest.mark.slow
def test_enable_rotate_and_status(cli):
    assert "disabled" in cli.output("mesh", "status")
    assert "raftreg mesh enable" in cli.failure("mesh", "rotate")
    assert "30s to 720h" in cli.failure("mesh", "enable", "--leaf-ttl", "10s")
    assert '"ID": "mesh-open"' not in cli.run("doctor", "--json").stdout
    result = cli.run("mesh", "enable", "--leaf-ttl", "2h")
    assert (result.exit_code, "default-deny" in result.stderr) == (0, True)
    assert '"ID": "mesh-open"' in cli.run("doctor", "--json").stdout
    new_root = cli.output("mesh", "rotate").split()[-1]
    assert "five minutes" in cli.failure("mesh", "rotate")
    lines = [line.split() for line in cli.output("mesh", "status").splitlines()]
    assert (lines[1][-1], lines[-2][:2], lines[-1][1]) == ("2h", [new_root, "active"], "old")
    assert "Calls may fail" in cli.run("mesh", "rotate", "--revoke").stderr
    assert len(json.loads(cli.output("mesh", "status", "--json"))["Roots"]) == 1


def test_certs_writes_usable_files_once(cli, tmp_path):
    directory = tmp_path / "new" / "web"
    command = ("mesh", "certs", "web", "--dir", str(directory), "--once")
    assert "raftreg mesh enable" in cli.failure(*command)
    assert cli.run("mesh", "certs", "a/b", "--dir", str(directory)).exit_code == 2
    assert not directory.exists()
    cli.run("mesh", "enable")
    assert "wrote a certificate for web" in cli.output(*command)
    context = ssl.create_default_context(cafile=directory / "ca.pem")
    context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    assert (directory / "key.pem").stat().st_mode & 0o077 == 0
    assert "exit code 3" in cli.run(*command, "--exec", "exit 3").stderr


@pytest.mark.slow
@pytest.mark.real_time
def test_certs_follows_a_rotation_and_repeats_a_failed_command(cli, tmp_path):
    cli.run("mesh", "enable")
    reload = "test -e tried || { touch tried; exit 1; }; cat web/cert.pem web/ca.pem | grep -c BEGIN > count"
    command = [sys.executable, "-m", "raftreg", "--http-addr", cli.address, "mesh", "certs", "web"]
    count = tmp_path / "count"
    with subprocess.Popen(
        [*command, "--dir", tmp_path / "web", "--exec", f"cd '{tmp_path}'; {reload}"]
    ) as process:
        try:
            wait_until("the first files", lambda: count.exists() and count.read_text() == "2\n")
            cli.output("mesh", "rotate")
            wait_until("the new files", lambda: count.read_text() == "4\n")
            assert process.poll() is None
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.real_time
def test_certs_ends_all_programs_of_a_command_that_times_out(monkeypatch, tmp_path):
    monkeypatch.setattr("raftreg.cli.mesh.group._EXEC_TIMEOUT_S", 2.0)
    with pytest.raises(CommandFailed, match="timed out"):
        _Renewal(None, "web", None, shlex.join(script_with_child(tmp_path))).reload()
    assert not is_running(started_child(tmp_path))


def test_certs_reports_an_outage_once_whichever_node_was_tried_last(monkeypatch, capsys):
    errors = [Unreachable(f"none responds; cannot reach n{number}") for number in (1, 2, 1)]
    client = Mock(**{"get.side_effect": [*errors, CommandFailed("ACL not found"), KeyboardInterrupt]})
    monkeypatch.setattr("raftreg.cli.mesh.group._PAUSE_S", 0)
    with pytest.raises(KeyboardInterrupt):
        _Renewal(client, "web", None, None).follow()
    first, second = capsys.readouterr().err.splitlines()
    assert ("cannot reach n1" in first, "ACL not found" in second) == (True, True)


def test_the_files_change_together_and_old_keys_are_removed(tmp_path):
    with closing(CertificateDirectory(tmp_path)) as directory:
        for version in "abc":
            assert directory.write(*(version + name for name in FILES))
            assert [(tmp_path / name).read_text() for name in FILES] == [version + name for name in FILES]
            assert len({(tmp_path / name).resolve().parent for name in FILES}) == 1
        assert not directory.write(*("c" + name for name in FILES))
        assert sorted(path.read_text() for path in tmp_path.glob(".raftreg-*/key.pem")) == [
            "bkey.pem",
            "ckey.pem",
        ]
        with closing(CertificateDirectory(tmp_path)) as second, pytest.raises(CommandFailed, match="Another"):
            second.write(*FILES)


def test_a_file_of_the_user_is_not_replaced(tmp_path):
    (tmp_path / "key.pem").write_text("mine")
    with closing(CertificateDirectory(tmp_path)) as directory, pytest.raises(CommandFailed, match="Move it"):
        directory.write(*FILES)
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("key.pem", "mine")]


@pytest.mark.parametrize("services", ['service_prefix ""', 'service_prefix "app-"', 'service "web"'])
@async_test(run)
async def test_default_deny_protects_the_mesh_unless_anonymous_clients_may_write_services(node, *, services):
    await furnish(node)
    assert not is_open_to_anyone(node.context)
    await grant(node, services + ' { policy = "write" }')
    body, headers = {"Policies": [{"Name": "rules"}]}, {"X-Consul-Token": ADMIN}
    assert (await node.call("PUT", f"/v1/acl/token/{ANONYMOUS}", body, headers)).status == 200
    assert is_open_to_anyone(node.context)
