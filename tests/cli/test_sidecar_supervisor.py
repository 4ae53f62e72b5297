"""What `run --mesh` concludes from Envoy's statistics, and how it keeps its ports."""

import json
import socket
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from raftreg.cli.common.transport import CommandFailed, Forbidden, Unreachable
from raftreg.cli.mesh.envoy_secrets import EnvoySecrets, private_directory
from raftreg.cli.mesh.sidecar_ports import reserve
from raftreg.cli.mesh.sidecar_supervisor import SidecarSupervisor
from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address
from raftreg.xds.bootstrap import CLIENT_CERTIFICATE, ClientTlsFiles, SidecarIdentity, secret_file
from tests.certificates import Authority
from tests.e2e.cluster import free_ports
from tests.fake_clock import FakeClock

FAILURE = "http.inbound.rds.inbound.update_failure"
SUCCESS = "cluster.xds.upstream_rq_3xx"


class FakeEnvoy:
    """A ready Envoy with its supervisor. `failure` is what the nodes respond to the supervisor."""

    def __init__(self, directory):
        self.failure = None
        self.values = Counter(
            {
                "listener_manager.workers_started": 1,
                "listener_manager.total_listeners_active": 2,
                "cluster.xds.membership_healthy": 3,
            }
        )
        self.clock = FakeClock()
        self.token = directory / "token"
        self.token.write_text("secret")
        secrets = EnvoySecrets(directory, self.token.read_text, None)
        identity = SidecarIdentity("db", Address("127.0.0.1", 21000), 80)
        self.supervisor = SidecarSupervisor(
            self, secrets, identity, self.request_update, self.is_hidden, self.clock
        )

    def has_exited(self):
        return False

    def statistics(self, patterns):
        return dict(self.values)

    def request_update(self):
        if self.failure:
            raise self.failure

    def is_hidden(self, upstream):
        self.request_update()
        return upstream == "secret"

    def run(self, seconds, *growing):
        """Let these counters grow each second, and return the problem at the end."""
        for _ in range(seconds):
            self.clock.time += 1
            self.values.update(growing)
            self.supervisor.step()
        return self.supervisor.problem


@pytest.fixture
def envoy(tmp_path):
    return FakeEnvoy(tmp_path)


def test_a_failover_and_one_failing_node_are_no_problem(envoy, capsys):
    assert "" == envoy.run(4, FAILURE)
    assert "" == envoy.run(60)
    assert "" == envoy.run(60, FAILURE, SUCCESS)
    assert "" == capsys.readouterr().err


def test_an_outage_is_logged_once_and_leaves_the_instance_healthy(envoy, capsys):
    envoy.failure = Unreachable("no node responds")
    assert "" == envoy.run(100, FAILURE)
    envoy.failure = None
    assert "" == envoy.run(8, FAILURE), "Envoy has not reconnected yet"
    assert "" == envoy.run(10)
    assert [
        "raftreg: The sidecar of db gets no updates: no node responds",
        "raftreg: The sidecar of db gets updates again.",
    ] == capsys.readouterr().err.splitlines()


def test_a_rejected_sidecar_is_unhealthy_until_it_gets_updates(envoy):
    envoy.failure = Forbidden("the token is unknown")
    assert "the token is unknown" in envoy.run(15, FAILURE)
    assert "" == envoy.run(1, SUCCESS)


def test_envoy_gets_time_to_retry_after_a_permission_returns(envoy, capsys):
    envoy.failure = Forbidden("the token lacks a permission")
    envoy.run(15, FAILURE)
    envoy.failure = None
    envoy.run(8, FAILURE)
    envoy.run(1, SUCCESS)
    assert [
        "raftreg: The sidecar of db gets no updates: the token lacks a permission",
        "raftreg: The sidecar of db gets updates again.",
    ] == capsys.readouterr().err.splitlines()


def test_a_rejection_that_follows_an_outage_is_logged_too(envoy, capsys):
    for _ in range(2):
        envoy.failure = Unreachable("no node responds")
        envoy.run(20, FAILURE)
        envoy.failure = Forbidden("run `raftreg mesh enable`")
        envoy.run(20, FAILURE)
    assert [
        "raftreg: The sidecar of db gets no updates: no node responds",
        "raftreg: The sidecar of db gets no updates: run `raftreg mesh enable`",
    ] == capsys.readouterr().err.splitlines()


def test_a_sidecar_that_alone_reaches_no_node_is_unhealthy(envoy):
    envoy.values["control_plane.connected_state"] = 0
    assert "check --xds" in envoy.run(30)


def test_an_update_that_envoy_rejects_fails_the_check_only_if_it_concerns_callers(envoy, capsys):
    assert "" == envoy.run(1, "cluster_manager.cds.update_rejected")
    assert "cannot apply the clusters" in capsys.readouterr().err
    assert "intentions" in envoy.run(1, "http.inbound.rds.inbound.update_rejected")
    assert "" == envoy.run(10)


def test_envoy_keeps_its_token_while_the_file_is_missing(envoy, tmp_path, capsys):
    envoy.run(1)
    envoy.token.unlink()
    assert "" == envoy.run(5)
    assert '"inline_string": "secret"' in (tmp_path / "token.json").read_text()
    assert 1 == capsys.readouterr().err.count("keeps its last credentials")


def test_only_a_hidden_upstream_is_reported_and_also_after_a_failed_request(envoy, capsys):
    gauges = ["cluster.secret.membership_total", "cluster.stopped.membership_total"]
    envoy.run(1, *gauges)
    envoy.values.subtract(gauges)
    envoy.failure = Unreachable("no node responds")
    envoy.run(2)
    envoy.failure = None
    assert "" == envoy.run(5)
    (warning,) = capsys.readouterr().err.splitlines()
    assert "lost its route to secret, which" in warning


def test_a_tmpdir_that_is_no_directory_is_skipped(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").touch()
    monkeypatch.setenv("TMPDIR", "file")
    with ExitStack() as cleanup:
        directory = private_directory(cleanup)
        assert [] == list(directory.iterdir())
    assert not directory.exists()


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
def test_a_port_is_taken_before_envoy_listens_on_it():
    with ExitStack() as reservations:
        address = reserve(Address("127.0.0.1", 0), "--listen", reservations)
        with pytest.raises(ConfigError, match="already in use"):
            reserve(address, "--listen", reservations)


def test_a_second_bootstrap_avoids_the_admin_port_of_the_first(cli, monkeypatch):
    listen, admin = free_ports(2)
    monkeypatch.setattr("raftreg.cli.mesh.envoy._ADMIN", Address("127.0.0.1", admin))

    def admin_port():
        bootstrap = json.loads(cli.run("envoy", "bootstrap", "--listen", str(listen)).stdout)
        return bootstrap["admin"]["address"]["socket_address"]["port_value"]

    assert admin == admin_port()
    with socket.create_server(("127.0.0.1", admin)):
        assert 0 == admin_port()


def test_a_renewed_certificate_is_passed_on_only_with_its_key(tmp_path):
    authority = Authority(tmp_path)
    used = authority.issue("used")
    renewed = authority.issue("renewed")
    tls = ClientTlsFiles(str(authority.files.certificate), ["node"], str(used.certificate), str(used.key))
    secrets = EnvoySecrets(tmp_path, None, tls)
    secrets.refresh()
    copy = secret_file(tmp_path, CLIENT_CERTIFICATE)
    previous = copy.read_text()
    renewed.certificate.replace(used.certificate)
    secrets.refresh()
    with pytest.raises(CommandFailed, match="do not belong together"):
        secrets.refresh()
    assert previous == copy.read_text()
    renewed.key.replace(used.key)
    secrets.refresh()
    assert previous != copy.read_text()
