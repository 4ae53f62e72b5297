"""Services: clients register and deregister instances, change checks, and read both."""

import itertools
import json
from collections import defaultdict
from typing import Any

from raftreg.checkers.history import Operation
from raftreg.verify.client import RecordingClient, SharedRun
from raftreg.verify.history import Verdict
from raftreg.verify.workloads.base import FRESH_MODES, Workload, linear_verdict, parameters, set_verdict

INSTANCES_PER_SERVICE = 100
LASTING = 3  # number of checks whose status is changed concurrently
COMPARED = 20  # number of the newest catalog nodes that are compared across replicas
CALLS_PER_CHECK = 300  # then another check takes its place
STATES = ("passing", "warning", "critical")
KINDS = ("register", "deregister", "list", "change", "look")
WEIGHTS = (5, 2, 4, 4, 5)


class Services(Workload):
    """Uses the catalog API with the run's own nodes, because Consul applies agent registrations asynchronously."""

    name = "services"
    share = 2

    def __init__(self, world: SharedRun) -> None:
        super().__init__(world)
        self._name = world.prefix.replace("/", "-")
        self._checks_node = f"{self._name}-checks"
        self._counts = itertools.count()
        self._changes = itertools.count()
        # By client: service and instance.
        self._own_instances: defaultdict[int, list[tuple[str, str]]] = defaultdict(list)
        self.instances: list[Operation] = []
        self.checks: list[Operation] = []

    async def prepare(self, caller: RecordingClient) -> None:
        """Register the node for the checks that change."""
        reply = await caller.write("PUT", "/v1/catalog/register", _body(self._checks_node, {}))
        if reply.answer is None or reply.answer.status != 200:
            self.missing = "the server does not accept registrations"

    async def step(self, caller: RecordingClient) -> None:
        kind = caller.chance.choices(KINDS, WEIGHTS)[0]
        if kind == "deregister" and self._own_instances[caller.number]:
            await self._deregister(caller)
        elif kind == "list":
            await self._list(caller, self._service(), caller.chance.choice(FRESH_MODES))
        elif kind == "change":
            await self._change(caller, self._check(caller))
        elif kind == "look":
            await self._read_health(caller, self._check(caller), caller.chance.choice(FRESH_MODES))
        else:
            await self._register(caller)

    async def finish(self, caller: RecordingClient) -> None:
        """List every service, and read every check of the last generation at every node."""
        services = sorted({each.key for each in self.instances})
        for service, node in zip(services, itertools.cycle(self.world.nodes), strict=False):
            await self._list(caller, service, "consistent", node)
        checks = sorted({each.key for each in self.checks})
        for check, node in itertools.product(checks[-LASTING:], self.world.nodes):
            await self._read_health(caller, check, "default", node)

    async def clean(self, caller: RecordingClient) -> None:
        """Deregister the nodes with all of their services and checks."""
        for node in self._nodes():
            await caller.write("PUT", "/v1/catalog/deregister", json.dumps({"Node": node}).encode())

    def copies(self) -> list[str]:
        """Return the paths of the changing checks and of the newest services."""
        return [f"/v1/health/node/{node}?stale" for node in self._nodes()[-COMPARED:]]

    def _nodes(self) -> list[str]:
        """Return the catalog nodes of the services, followed by the node of the changing checks."""
        return [*sorted({each.key for each in self.instances}), self._checks_node]

    def _service(self) -> str:
        """Return the service that currently receives new instances. Its node has the same name."""
        return f"{self._name}-{next(self._counts) // (INSTANCES_PER_SERVICE * 3):04}"

    def _check(self, caller: RecordingClient) -> str:
        generation = next(self._changes) // (LASTING * CALLS_PER_CHECK)
        return f"check-{generation:04}-{caller.chance.randrange(LASTING)}"

    async def _register(self, caller: RecordingClient) -> None:
        service = self._service()
        client = caller.number
        instance = caller.value()
        check = {"CheckID": f"alive-{instance}", "Name": "alive", "Status": "passing", "ServiceID": instance}
        body = _body(
            service, {"Service": {"ID": instance, "Service": service, "Port": 80}, "Checks": [check]}
        )
        reply = await caller.write("PUT", "/v1/catalog/register", body)
        self.instances.append(reply.operation("add", service, instance))
        if reply.ok:
            self._own_instances[client].append((service, instance))

    async def _deregister(self, caller: RecordingClient) -> None:
        service, instance = self._own_instances[caller.number].pop(0)
        body = json.dumps({"Node": service, "ServiceID": instance}).encode()
        reply = await caller.write("PUT", "/v1/catalog/deregister", body)
        self.instances.append(reply.operation("remove", service, instance))

    async def _list(self, caller: RecordingClient, service: str, mode: str, node: str | None = None) -> None:
        reply = await caller.read(f"/v1/health/service/{service}{parameters(mode)}", node)
        if reply.answer is not None and reply.answer.status == 200:
            rows = json.loads(reply.answer.body)
            # An instance without its check counts as missing, because a registration is one write.
            whole = [
                row["Service"]["ID"]
                for row in rows
                if any(check["CheckID"] == f"alive-{row['Service']['ID']}" for check in row["Checks"])
            ]
            self.instances.append(reply.operation("read", service, mode, tuple(whole)))

    async def _change(self, caller: RecordingClient, check: str) -> None:
        """Set a random status on a check, with a unique output."""
        status = caller.chance.choice(STATES)
        output = caller.value()
        document = {"CheckID": check, "Name": check, "Status": status, "Output": output}
        reply = await caller.write(
            "PUT", "/v1/catalog/register", _body(self._checks_node, {"Check": document})
        )
        self.checks.append(reply.operation("write", check, f"{status} {output}"))

    async def _read_health(
        self, caller: RecordingClient, check: str, mode: str, node: str | None = None
    ) -> None:
        reply = await caller.read(f"/v1/health/node/{self._checks_node}{parameters(mode)}", node)
        if reply.answer is None or reply.answer.status != 200:
            return
        rows = [row for row in json.loads(reply.answer.body) if row["CheckID"] == check]
        seen = (f"{rows[0]['Status']} {rows[0]['Output']}", None) if rows else None
        self.checks.append(reply.operation("read", check, None, seen))

    def verdicts(self) -> list[Verdict]:
        """Check registrations as a set, and checks as registers."""
        return [
            set_verdict("services: registrations", self.instances, "instances"),
            linear_verdict("services: status of checks", self.checks),
        ]


def _body(node: str, what: dict[str, Any]) -> bytes:
    return json.dumps({"Node": node, "Address": "192.0.2.1", **what}).encode()
