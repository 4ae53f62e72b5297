"""Registrations and overrides in any order give the status that Eureka gives."""

import random
from itertools import product

import pytest
from msgspec.structs import replace

from raftreg.eureka import registration
from raftreg.eureka.registration import STATUSES
from raftreg.model import Check
from raftreg.state.commands import Register
from tests.eureka.harness import instance, serving

A = "/eureka/apps/SHOP/a"
STEPS = [*product(("register", "PUT", "DELETE"), STATUSES)]


class Eureka:
    """A model of Eureka 2.0's registry. After a DELETE without a status, the client has registered again."""

    status = override = registered = None

    def step(self, action, value):
        if action == "register":
            self.registered = value
            if value not in ("UP", "OUT_OF_SERVICE"):
                self.status = value
            elif self.override or self.status not in ("UP", "OUT_OF_SERVICE"):
                self.status = self.override or value
        elif action == "PUT" and value != self.status:
            self.status = self.override = value
        elif action == "DELETE" and self.override:
            self.status, self.override = self.registered if value == "UNKNOWN" else value, None


async def _assert_like_eureka(server, steps):
    model = Eureka()
    for action, value in steps:
        model.step(action, value)
        if action == "register":
            await server.register(status=value)
        else:
            assert 200 == await server.status(action, f"{A}/status?value={value}")
        assert 200 == await server.status("PUT", A)
        found, is_passing = await server.shown(), bool(await server.health("?passing"))
        expected = model.status, model.override or "UNKNOWN", model.status == "UP"
        assert expected == (found["status"], found["overriddenStatus"], is_passing), steps
    assert 200 == await server.status("DELETE", A)


@pytest.mark.parametrize("status", ["STARTING", "OUT_OF_SERVICE"])
async def test_a_deployment_enables_an_instance_that_started_disabled(status):
    async with serving() as server:
        await _assert_like_eureka(
            server, [("register", status), ("PUT", "UP"), ("register", status), ("DELETE", "UNKNOWN")]
        )


@pytest.mark.slow
async def test_every_pair_of_status_and_override_and_what_follows():
    chance = random.Random(1)
    async with serving() as server:
        for first, override, later in product(STATUSES, repeat=3):
            steps = [("register", first), ("PUT", override), ("register", later)]
            await _assert_like_eureka(server, steps + chance.choices(STEPS, k=6))


async def test_up_hides_no_expired_lease_and_a_new_lease_has_its_own_status():
    async with serving() as server:
        await server.register()
        await server.expire()
        await server.register(status="OUT_OF_SERVICE")
        assert "OUT_OF_SERVICE" == (await server.shown())["status"]
        await server.status("PUT", f"{A}/status?value=UP")
        await server.expire()
        assert "DOWN" == (await server.shown())["status"]


async def test_an_invalid_status_leaves_the_override():
    async with serving() as server:
        await server.register(overriddenStatus="DOWN")
        assert 400 == await server.status("DELETE", f"{A}/status?value=WEIRD")
        assert "DOWN" == (await server.shown())["status"]


@pytest.mark.parametrize(("status", "expected"), [("STARTING", "OUT_OF_SERVICE"), ("DOWN", "DOWN")])
async def test_an_instance_that_an_earlier_release_stored_reads_as_it_did(status, expected):
    service = replace(registration.service_of("shop", instance(status=status)["instance"]), node="n1")
    lease = registration.stored_fields(service)["leaseInfo"]
    lease |= {f"{name}Timestamp": 0 for name in ("registration", "lastRenewal", "eviction", "serviceUp")}
    own = Check("n1", "eureka:status:shop/a", "", output=f"Registered as {status}", service_id=service.id)
    checks = own, registration.override_check(service, "OUT_OF_SERVICE")
    async with serving() as server:
        await server.leader.write(Register("n1", service=service, checks=checks))
        found = await server.shown()
        assert (expected, lease) == (found["status"], found["leaseInfo"])
