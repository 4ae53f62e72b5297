"""Real Nacos and Eureka clients, all at once, through the failures of three nodes with default deny.

To add a client, write a program for the protocol in nacos/programs.py, and list it in PROFILES. To run only some,
set OUTAGE_CLIENTS to their names, separated by commas. delays.txt in the test's directory has the recovery times.
"""

import os
import time
from typing import NamedTuple

import pytest

from raftreg.verify.proxies import FaultProxies
from tests.e2e.cluster import wait_until
from tests.e2e.proxies import around
from tests.failures import DeadlineMissed
from tests.interop.installed import needs
from tests.interop.nacos.site import MANAGEMENT, Site, ports, register
from tests.interop.private_network import isolated

RECOVERY_S = 30
NO_QUORUM_S = 30
KEY = "kv/nacos/public/DEFAULT_GROUP/app.yml"


class Profile(NamedTuple):
    """`config_delay_s` is how long the client itself waits after a move before it listens again."""

    has_configs: bool = True
    config_delay_s: int = 0


PROFILES = {
    "nacos-go": Profile(),
    "nacos-rust": Profile(config_delay_s=60),
    "nacos-3.2.1": Profile(),
    "nacos-1.4.2": Profile(),
    "nacos-node": Profile(),
    "fargo": Profile(has_configs=False),
}
NAMES = os.environ.get("OUTAGE_CLIENTS", ",".join(PROFILES)).split(",")


class Scenario:
    """Each client registers a service with its own name, and follows the service `db` and a configuration."""

    def __init__(self, site):
        self.site, self.version = site, 0
        self.clients = {name: site.hosts.library(name, site.token) for name in NAMES}
        self._change()
        for name, client in self.clients.items():
            register(client, name, port=80)
            assert client("subscribe", "db") is True, name
            assert not PROFILES[name].has_configs or client("listen", "app.yml") is True, name

    def _change(self):
        self.version += 1
        db = {"Service": "db", "Address": "10.0.0.2", "Port": self.version}
        self.site.api("PUT", "catalog/register", {"Node": "db", "Address": "10.0.0.2", "Service": db})
        self.site.api("PUT", KEY, f"version: {self.version}")

    def _has_config(self, name):
        return self.clients[name].heard["config app.yml"][-1:] == [f"version: {self.version}"]

    def _missing(self, name):
        """Return what the client has not yet recovered."""
        profile, lists = PROFILES[name], self.clients[name].heard["service db"]
        parts = {
            "registration": len(self.site.passing(name)) == 1,
            "instances": bool(lists) and ports(lists[-1]) == [self.version],
            "configuration": not profile.has_configs or profile.config_delay_s or self._has_config(name),
        }
        return [part for part, is_current in parts.items() if not is_current]

    def assert_recovery(self, fault, survivor):
        """Make changes while the clients move, and wait until all have them.

        An old registration would outlast the fault by its TTL, so it is removed. Only a working client gets it back.
        """
        site, began = self.site, time.monotonic()
        site.reader = survivor
        self._change()
        for name in NAMES:
            for row in site.api("GET", f"catalog/service/{name}"):
                site.api("PUT", "catalog/deregister", {"Node": row["Node"], "ServiceID": row["ServiceID"]})
        pending = dict.fromkeys(NAMES)
        while pending:
            if time.monotonic() - began >= RECOVERY_S:
                raise DeadlineMissed(f"after {fault}, clients still lack {pending}")
            time.sleep(0.25)
            pending = {name: self._missing(name) for name in pending}
            for name in [name for name, missing in pending.items() if not missing]:
                site.note_delay(f"{name} after {fault}", began)
                del pending[name]

    def assert_delayed_configs_arrive(self):
        for name in NAMES:
            if delay_s := PROFILES[name].config_delay_s:
                wait_until(
                    f"the configuration of {name}", lambda name=name: self._has_config(name), delay_s + 5
                )


def _leader_at(node):
    return node.get("/v1/raftreg/status", X_Consul_Token=MANAGEMENT).json()["Leader"]


def _make_leader(node):
    def leads():
        node.request("POST", f"/v1/operator/raft/transfer-leader?id={node.name}", X_Consul_Token=MANAGEMENT)
        return _leader_at(node) == node.name

    wait_until(f"{node.name} leads", leads)


def _wait_for_other_leader(node, survivor):
    wait_until("a new leader", lambda: _leader_at(survivor) not in (None, "", node.name))


@pytest.mark.timeout(1200)
@needs(*NAMES)
@isolated
def test_clients_are_registered_and_current_after_each_outage(tmp_path):
    with FaultProxies() as wires:
        site = Site(tmp_path, wires)
        cluster, scenario = site.cluster, Scenario(site)
        nodes = list(cluster.nodes.values())
        scenario.assert_recovery("the start", nodes[0])

        # Clients choose their nodes, so each node fails in turn.
        turns = list(zip(nodes, nodes[1:] + nodes[:1], strict=True))
        for node, survivor in turns:
            _make_leader(node)
            node.kill()
            scenario.assert_recovery(f"a kill of the leader {node.name}", survivor)
            cluster.start(node.name)
        for node, survivor in turns:
            wires.hold(around(cluster, [node.name]))
            _wait_for_other_leader(node, survivor)
            scenario.assert_recovery(f"the isolation of {node.name}", survivor)
            wires.heal()
            wait_until(f"{node.name} is ready", node.is_ready)

        nodes[0].kill()
        nodes[1].kill()
        time.sleep(NO_QUORUM_S)
        cluster.start(nodes[0].name)
        scenario.assert_recovery("the loss of the quorum", nodes[2])
        scenario.assert_delayed_configs_arrive()
        site.assert_no_secret_is_logged()
