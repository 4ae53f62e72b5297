"""An instance that has declared a sidecar is never called in plain text, and no other one is called at a sidecar."""

import random
from dataclasses import dataclass, field

import pytest
from msgspec.structs import replace

from raftreg.model import HAS_SIDECAR
from raftreg.state.commands import Deregister, Register, Rehome, Transaction, TxnOperation
from raftreg.state.queries import ServiceOverview
from raftreg.xds.mesh_instances import MeshInstances, TlsService
from raftreg.xds.steps import finish
from tests.api import in_process
from tests.api.trio import NODES, run
from tests.asynchronous import async_test
from tests.mesh.harness import CONFIGURATION, enable
from tests.xds.test_identity import register, uses_tls

REGISTER = "/v1/agent/service/register"
HOSTS = ("10.1.1.1", "10.1.1.2", "10.1.1.3")
PORTS = {"db": 80, "db2": 81}  # by instance ID; all hosts use the same ones
SIDECAR_OFFSET = 21000
PASSING = {"TTL": "1h", "Status": "passing"}


@dataclass
class Expected:
    address: str
    port: int
    declares: bool
    has_sidecar: bool
    is_healthy: bool = True


@dataclass
class Model:
    """Changes a cluster at random, and knows what the service web should get."""

    trio: object
    rng: random.Random
    instances: dict = field(default_factory=dict)  # by host and ID
    is_strict: bool = False
    is_allowed: bool = False
    is_enforcing: bool = True

    @property
    def registry(self):
        return self.trio.contexts["a"].registry

    async def put(self, path, body=None, host="127.0.0.1"):
        await self.trio.put(self.rng.choice(NODES), path, body, client=host)

    def flip(self):
        return self.rng.random() < 0.5

    def record(self, address, port):
        services = (
            one for host in self.registry.state.catalog.hosts.values() for one in host.services.values()
        )
        (found,) = (one for one in services if (one.address, one.port) == (address, port))
        return found

    async def register(self):
        host = self.rng.choice(HOSTS)
        name = self.rng.choice(list(PORTS))
        # The second address replaces the instance at the first, as when a container is created again.
        address = host if self.flip() else host.replace("10.1.", "10.2.")
        body = {"Name": "db", "ID": name, "Address": address, "Port": PORTS[name], "Check": PASSING}
        declares = self.flip()
        if declares:
            body["Connect"] = {"SidecarService": {"Port": PORTS[name] + SIDECAR_OFFSET, "Check": PASSING}}
        await self.put(REGISTER, body, host)
        await self.put(f"/v1/agent/check/pass/service:{name}", host=host)
        self.instances[host, name] = Expected(address, PORTS[name], declares, has_sidecar=declares)

    async def change_instance(self):
        if not self.instances:
            return
        (host, name), expected = self.rng.choice(list(self.instances.items()))
        match self.rng.choice(("deregister", "fail", "lose the sidecar", "store as 0.3.0 did")):
            case "deregister":
                await self.put(f"/v1/agent/service/deregister/{name}", host=host)
                del self.instances[host, name]
            case "fail":
                await self.put(f"/v1/agent/check/fail/service:{name}", host=host)
                expected.is_healthy = False
            case "lose the sidecar" if expected.has_sidecar:
                await self.put(f"/v1/agent/service/deregister/{name}-sidecar-proxy", host=host)
                expected.has_sidecar = False
            case "store as 0.3.0 did" if expected.has_sidecar:
                await forget_declaration(self.registry, self.record(expected.address, expected.port))

    async def move(self):
        await self.registry.write(Rehome(*self.rng.sample(NODES, 2)))

    async def configure(self):
        self.is_strict = self.rng.random() < 0.25
        mode = "strict" if self.is_strict else "permissive"
        await self.put("/v1/config", {"Kind": "service-defaults", "Name": "db", "MutualTLSMode": mode})
        self.is_enforcing = self.flip()
        await self.put("/v1/raftreg/mesh/mode/db", {"Mode": "enforce" if self.is_enforcing else "audit"})
        self.is_allowed = self.flip()
        action = {"Action": "allow" if self.is_allowed else "deny"}
        await self.put("/v1/connect/intentions/exact?source=web&destination=db", action)

    async def resource(self, service, kind, name):
        body = {"node": {"metadata": {"service": service}}, "resource_names": [name]}
        return (await self.trio.ask("b", "POST", f"/v3/discovery:{kind}", body)).json["resources"][0]

    async def assert_consistent(self):
        healthy = [one for one in self.instances.values() if one.is_healthy]
        secure = [one for one in healthy if one.has_sidecar]
        plain = [one for one in healthy if not one.declares and not self.is_strict]
        uses_tls = {}
        for locality in (await self.resource("web", "endpoints", "db"))["endpoints"]:
            for one in locality["lb_endpoints"]:
                address = one["endpoint"]["address"]["socket_address"]
                uses_tls[address["address"], address["port_value"]] = "metadata" in one
        expected = {(one.address, one.port + SIDECAR_OFFSET): True for one in secure}
        assert expected | {(one.address, one.port): False for one in plain} == uses_tls
        if not self.instances:
            return
        (call,) = (await self.trio.ask("c", "GET", "/v1/raftreg/explain/db?from=web")).json["Call"][
            "Destinations"
        ]
        for key, instances in (("MutualTLS", secure), ("PlainText", plain)):
            assert sorted(self.record(one.address, one.port).id for one in instances) == sorted(call[key])
        (host,) = (await self.resource("db", "routes", "inbound"))["virtual_hosts"]
        rbac = host["typed_per_filter_config"]["envoy.filters.http.rbac"]["rbac"]
        assert self.is_enforcing == call["Enforcing"]
        assert self.is_enforcing == ("shadow_rules" not in rbac)
        assert self.is_allowed == call["Allowed"]
        assert self.is_allowed == ("svc/web" in str(rbac))


async def forget_declaration(registry, service):
    """Store the instance as release 0.3.0 did."""
    extra = {key: value for key, value in service.extra.items() if key != HAS_SIDECAR}
    await registry.write(Register(service.node, service=replace(service, extra=extra)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
@async_test(run)
async def test_endpoints_and_explanations_follow_the_declarations(trio, *, seed):
    await trio.put("a", CONFIGURATION, {"Provider": "consul"})
    model = Model(trio, random.Random(seed))
    steps = (model.register, model.change_instance, model.move, model.configure)
    for step in model.rng.choices(steps, weights=(5, 4, 1, 1), k=80):
        await step()
        await model.assert_consistent()


@pytest.mark.parametrize("in_transaction", [False, True])
@async_test(in_process.run)
async def test_an_instance_of_the_previous_release_stays_out_without_its_sidecar(node, *, in_transaction):
    await enable(node)
    await register(node, 80, {"Port": 21000})
    services = node.registry.state.catalog.host("n1").services
    await forget_declaration(node.registry, services["db80"])
    assert {21000: True} == await uses_tls(node)
    sidecar = services["db80-sidecar-proxy"]
    transaction = Transaction((TxnOperation("delete", service=sidecar),))
    await node.registry.write(transaction if in_transaction else Deregister("n1", service_id=sidecar.id))
    assert {} == await uses_tls(node)
    assert "its sidecar was deregistered" in (await node.get("/v1/raftreg/explain/db")).text


@pytest.mark.parametrize("address", ["10.0.0.5", ""])
@async_test(in_process.run)
async def test_a_registration_without_the_sidecar_removes_it(node, *, address):
    await enable(node)
    await register(node, 80, {"Port": 21000}, Address=address)
    assert {21000: True} == await uses_tls(node)
    await register(node, 80, Address=address)
    assert {80: False} == await uses_tls(node)
    assert [] == await node.rows("/v1/catalog/connect/db")


@async_test(run)
async def test_a_separate_proxy_stands_in_for_the_instance_on_its_own_host(trio):
    await trio.put("a", CONFIGURATION, {"Provider": "consul"})
    model = Model(trio, random.Random(0))
    for host, has_proxy in zip(HOSTS, (False, True, False), strict=True):
        await trio.put("a", REGISTER, {"Name": "db", "Port": 80}, client=host)
        model.instances[host, "db"] = Expected(host, 80, declares=has_proxy, has_sidecar=has_proxy)
    target = {"DestinationServiceName": "db", "DestinationServiceID": "db"}
    proxy = {"Name": "a-proxy", "Kind": "connect-proxy", "Port": 80 + SIDECAR_OFFSET, "Proxy": target}
    await trio.put("a", REGISTER, proxy, client=HOSTS[1])
    await model.assert_consistent()
    assert "XDS" not in (await trio.ask("a", "GET", "/v1/raftreg/explain/db")).json


@async_test(in_process.run)
async def test_grpc_clients_and_other_datacenters_never_get_the_port_behind_a_sidecar(node):
    def instances():
        return node.registry.local(ServiceOverview(("db",))).value[0][2]

    def grpc_uses_tls():
        catalog = node.registry.local(ServiceOverview()).value
        found = finish(MeshInstances(()).replaced({"db": instances()}, catalog, is_grpc=True))
        return {service.port: isinstance(service, TlsService) for _, service, _ in found["db"]}

    await enable(node)
    await register(node, 80, {"Port": 21000})
    assert {21000: True} == grpc_uses_tls()
    await register(node, 81)
    assert {81: False} == grpc_uses_tls()
    remote = MeshInstances(()).only_plain(lambda *_: instances())
    assert [81] == [service.port for _, service, _ in remote("dc2", "db")]
