"""A seeded stateful test: pods, slices, annotations and instances change while writes are rejected at random."""

import asyncio
import itertools
import json
import random

import pytest

from raftreg.client.errors import Unknown
from raftreg.errors import Refused
from raftreg.kubernetes import plan, reconciler
from tests.asynchronous import until
from tests.dev_node import DevNode
from tests.kubernetes.catalog_client import Catalog
from tests.kubernetes.running import SCOPE, running_sync

SERVICES = ("a", "b")
NAMES = ("a", "b", "renamed")  # in the registry
STEPS = 80


class World:
    """Changes both sides, decides which writes are rejected, and knows what the result must be."""

    def __init__(self, seed, kubernetes, catalog):
        self.random = random.Random(seed)
        # How many requests the sync sends depends on timing, which must not change the sequence of steps.
        self.losses = random.Random(seed)
        self.kubernetes = kubernetes
        self.catalog = catalog
        self.slices = {service: {"x": {}, "y": {}} for service in SERVICES}  # readiness by address
        self.annotations = {service: {"raftreg/name": service, "raftreg/tags": "v0"} for service in SERVICES}
        self.machines = {name: {} for name in NAMES}  # readiness by address
        self.repair()
        kubernetes.intercept = self.reject_slice

    def repair(self):
        self.is_full = False
        self.denied = set()
        self.loss_rate = 0.0
        for service in SERVICES:
            self.write_service(service, self.annotations[service])

    def write_service(self, service, annotations):
        self.kubernetes.service(service, "register", "import", annotations=annotations)

    # Steps

    def step(self):
        steps = [self.change_pods] * 4 + [
            self.move_pods,
            self.annotate,
            self.change_machine,
            self.change_rejections,
        ]
        self.random.choice(steps)(self.random.choice(SERVICES))

    def change_pods(self, service):
        name, other = self.random.sample("xy", 2)
        addresses = [
            f"10.1.0.{number}" for number in self.random.sample(range(1, 9), self.random.randint(0, 5))
        ]
        pods = {
            one: self.random.random() < 0.8 for one in addresses if one not in self.slices[service][other]
        }
        self.slices[service][name] = pods
        self.kubernetes.pods(service, pods, name)

    def move_pods(self, service):
        self.slices[service] = {"x": self.pods(service), "y": {}}
        for name in self.random.sample("xy", 2):
            self.kubernetes.pods(service, self.slices[service][name], name)

    def annotate(self, service):
        self.annotations[service] = {
            "raftreg/name": self.random.choice([service, "renamed"]),
            "raftreg/tags": f"v{self.random.randint(1, 3)}",
        }
        mistake = self.random.choice([{}, {}, {"raftreg/tag": "typo"}, {"raftreg/port": "missing"}])
        self.write_service(service, self.annotations[service] | mistake)

    def change_machine(self, service):
        name = self.annotations[service]["raftreg/name"]
        address = f"192.0.2.{self.random.randint(1, 3)}"
        status = self.random.choice(["passing", "critical", None])
        if status is None:
            self.machines[name].pop(address, None)
            self.catalog.call("PUT", "catalog/deregister", {"Node": "vm", "ServiceID": f"{name}-{address}"})
        else:
            self.machines[name][address] = status == "passing"
            self.catalog.machine(name, address, status)

    def change_rejections(self, _):
        self.is_full = self.random.random() < 0.5
        self.denied = set(self.random.sample(NAMES, self.random.randint(0, 1)))
        self.loss_rate = self.random.choice([0.0, 0.3])

    # Rejections

    def reject_slice(self, request):
        is_rejected = request.command != "GET" and (self.is_full or self.losses.random() < self.loss_rate)
        return is_rejected and request.reject(self.losses.choice([403, 409, 500]))

    def rejection_of(self, request):
        if b"check-session" not in request.body:
            return None
        operations = json.loads(request.body)
        services = [one["Service"] for one in operations if "Service" in one]
        ids = {one["Service"]["ID"] for one in services}
        ids |= {one["Check"]["Check"]["ServiceID"] for one in operations if "Check" in one}
        names = {one["Service"]["Service"] for one in services}
        names |= {check["ServiceName"] for check in self.checks() if check["ServiceID"] in ids}
        if names & self.denied:
            return Refused(403, "denied")
        if self.is_full and any(one["Verb"] == "set" for one in services):
            return Refused(507, "full")
        if self.losses.random() >= self.loss_rate:
            return None
        if self.losses.random() < 0.5:
            return Refused(500, "rejected")
        # The write is applied, but its response is lost.
        self.catalog.call("PUT", "txn", operations)
        return Unknown(request.what, timeout=0)

    # Expectations

    def pods(self, service):
        return self.slices[service]["x"] | self.slices[service]["y"]

    def checks(self):
        return self.catalog.call("GET", f"health/node/{SCOPE.node}")

    def expected_pods(self):
        return {
            f"pod-{address}.{service}.shop.prod": {
                "Status": "passing" if is_ready else "critical",
                "ServiceName": self.annotations[service]["raftreg/name"],
                "ServiceTags": [self.annotations[service]["raftreg/tags"]],
            }
            for service in SERVICES
            for address, is_ready in self.pods(service).items()
        }

    def has_true_health(self):
        """Return whether each registered pod exists and has its real status, unless that write would be denied."""
        statuses = {pod: fields["Status"] for pod, fields in self.expected_pods().items()}
        writable = [check for check in self.checks() if check["ServiceName"] not in self.denied]
        return all(check["Status"] == statuses.get(check["ServiceID"]) for check in writable)

    def has_converged(self):
        fields = ("Status", "ServiceName", "ServiceTags")
        pods = {check["ServiceID"]: {field: check[field] for field in fields} for check in self.checks()}
        imported = [self.kubernetes.imported(service) for service in SERVICES]
        machines = [self.machines[self.annotations[service]["raftreg/name"]] for service in SERVICES]
        return pods == self.expected_pods() and imported == machines and self.catalog.has_health("passing")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_removals_get_through_rejections_and_both_sides_converge(
    kubernetes, tmp_path, monkeypatch, seed
):
    monkeypatch.setattr(reconciler, "_COALESCE_S", 0)
    monkeypatch.setattr(reconciler, "_RETRY_S", 0.01)
    monkeypatch.setattr(plan, "retry_delays", lambda: itertools.repeat(0.02))
    with DevNode() as node:
        world = World(seed, kubernetes, Catalog(node.port))
        async with running_sync(kubernetes.kubeconfig(tmp_path), node.address, world.rejection_of):
            for number in range(STEPS):
                if number % 20 == 0:
                    world.repair()
                    await until(world.has_converged)
                    world.change_rejections(None)
                world.step()
                # The sync gets time to begin its writes, so that the next step falls between them.
                await asyncio.sleep(0.005)
                await until(world.has_true_health)
            world.repair()
            await until(world.has_converged)
        assert len(world.expected_pods()) == len(world.checks()), "stopping the sync removes nothing"
