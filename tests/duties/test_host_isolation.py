"""Random requests of several hosts, while members are lost and removed, compared with a model of each host."""

from dataclasses import dataclass, field, replace
from random import Random

import pytest

from raftreg.datacenters.catalog_copy import CatalogCopy
from raftreg.datacenters.export import CatalogExport
from raftreg.datacenters.frames import decode_frame
from raftreg.duties.node_health import LivenessDuty
from raftreg.model import HTTP_META, SERF_HEALTH, SERVER_SERVICE, Check, Node, Service
from raftreg.model.instances import is_passing
from raftreg.registry import PeerStatus
from raftreg.state import State
from raftreg.state.commands import AbsenceSet, Register
from raftreg.state.queries import ServiceHealth
from tests.api.endpoints.test_host_checks import CHECK, DISK, DRAIN, SERVICE, UNDRAIN, configure
from tests.api.trio import NODES, run
from tests.asynchronous import async_test

SERVICES = ("web", "db")


@dataclass
class HostModel:
    source: str
    address: str  # of its instances
    services: set[str] = field(default_factory=set)
    is_drained: bool = False
    disk: str | None = None

    def is_healthy(self):
        return not self.is_drained and self.disk != "fail"

    async def act(self, trio, node, chance):
        name = chance.choice(SERVICES)
        match chance.choice(
            ("register", "register", "deregister", "maintenance", "check", "report", "leave")
        ):
            case "register":
                body = {"Name": name, "Address": self.address}
                await trio.put(node, SERVICE + "?replace-existing-checks", body, client=self.source)
                self.services.add(name)
            case "deregister" if name in self.services:
                await trio.put(node, f"/v1/agent/service/deregister/{name}", client=self.source)
                self.services.remove(name)
            case "maintenance":
                self.is_drained = chance.random() < 0.4
                await trio.put(node, DRAIN if self.is_drained else UNDRAIN, client=self.source)
            case "check":
                await trio.put(node, CHECK, DISK, client=self.source)
                self.disk = "pass"
            case "report":
                verb = chance.choice(("pass", "fail", "fail", "deregister"))
                reply = await trio.ask(node, "PUT", f"/v1/agent/check/{verb}/disk", client=self.source)
                assert (200 if self.disk else 404) == reply.status
                self.disk = verb if self.disk and verb != "deregister" else None
            case "leave":
                assert 409 == (await trio.ask(node, "PUT", "/v1/agent/leave", client=self.source)).status


class Members:
    """The leader `a`, which sees the other members come and go."""

    def __init__(self, trio, monkeypatch):
        self.trio = trio
        self.registry = trio.contexts["a"].registry
        self.states = dict.fromkeys(NODES, "present")
        self.duty = LivenessDuty(self.registry, lost_after_s=0.0)
        monkeypatch.setattr(self.duty, "_grace_s", 0.0)
        status = self.registry.consensus.status
        monkeypatch.setattr(
            self.registry.consensus, "status", lambda: replace(status(), id="a", peers=self._peers())
        )
        monkeypatch.setattr(self.duty, "_is_in_contact", lambda peer: self.states[peer.name] == "present")

    def _peers(self):
        names = [name for name, state in self.states.items() if state in ("present", "lost")]
        return tuple(PeerStatus(name, name, f"{name}:8300", True, True, None) for name in names)

    async def change(self, name, state):
        self.states[name] = state
        catalog = self.registry.state.catalog
        if state == "present":
            node = Node(name, "", self.trio.contexts[name].advertise_address)
            server = Service(name, SERVER_SERVICE, SERVER_SERVICE, meta={HTTP_META: ""})
            await self.registry.write(
                Register(name, node, server, (Check(name, SERF_HEALTH, "", "passing"),))
            )
            await self.registry.write(AbsenceSet(name, False))
        elif state == "forced out" and catalog.host(name):
            await self.trio.put("a", f"/v1/agent/force-leave/{name}")
        for _ in range(3):
            await self.duty.step()
        if state in ("removed", "forced out"):
            assert catalog.host(name) is None
        elif state == "lost" and catalog.host(name):
            assert not catalog.host(name).host_checks


def health_in(state):
    rows = [row for name in SERVICES for row in ServiceHealth(name).run(state).value]
    return sorted((service.address, service.name, is_passing(checks)) for _, service, checks in rows)


@pytest.mark.parametrize("seed", range(6))
@async_test(run)
async def test_health_of_an_instance_depends_only_on_its_own_host(trio, *, seed, monkeypatch):
    chance = Random(seed)
    configure(trio, agent_scope="host")
    hosts = [
        HostModel("10.1.1.1", "10.1.1.1"),
        HostModel("fd00::2", "fd00::2"),
        HostModel("10.1.1.3", "three.test"),
    ]
    members = Members(trio, monkeypatch)
    for name in NODES:
        await members.change(name, "present")
    state = members.registry.state
    copy = CatalogCopy(lambda topics: None)
    for _ in range(150):
        if chance.random() < 0.15:
            change = chance.choice(("present", "present", "present", "lost", "removed", "forced out"))
            await members.change(chance.choice("bc"), change)
        else:
            node = chance.choice([name for name in NODES if members.states[name] == "present"])
            await chance.choice(hosts).act(trio, node, chance)
        expected = sorted((host.address, name, host.is_healthy()) for host in hosts for name in host.services)
        assert expected == health_in(state)
        if chance.random() < 0.3:
            position = copy.state.index, copy.epoch or ""
            export = CatalogExport(state, members.registry.recent, "c", None, *position, partial=seed > 0)
            for data in filter(None, export.catch_up()):
                copy.receive(decode_frame(data[4:]))
            assert expected == health_in(copy.state), "in a linked datacenter"
            assert not copy.state.catalog.host_index.checks, (
                "an older release would take them for node checks"
            )
    restored = State()
    restored.load(state.dump())
    assert expected == health_in(restored)
