"""Throughput of requests that resemble real traffic.

64 connections send a prepared list of 40,000 requests in rotation. The store holds 30,000 keys of 64 bytes and 1,000
services with five instances each. A traced request has its own `traceparent` header. No request asks for gzip.
There is no warm-up.
"""

import argparse
import os
import random
from collections.abc import Callable, Iterator
from functools import cache, partial

from bench.harness import load
from bench.harness.apis import ETCD, Api, put_json, value
from bench.harness.client import Address, Request, fetch, succeeds
from bench.harness.clusters import ROLES, Target
from bench.harness.results import HEADER_LOSS
from bench.workloads.base import REQUESTS, Case, Sample, Workload, store, throughput, write_acl
from tests.dns.messages import make_query
from tests.e2e.cluster import wait_until

KEYS, SERVICES, INSTANCES, CHECKS = 30_000, 1_000, 5, 1_000
CLIENT_TOKEN = "cccccccc-2222-4333-8444-555555555555"
RULES = """
key_prefix "key/" { policy = "write" }
service_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
"""
# Replaced before each run, so that a trace id does not return in the next round.
_RUN_ID = b"<id of this run>"


def _traced(request: Request, number: int) -> Request:
    return request.with_header("traceparent", f"00-{_RUN_ID.decode()}{number + 1:016x}-{number + 1:016x}-01")


def _lookup(api: Api, number: int) -> Request:
    return api.lookup(f"service-{number % SERVICES}")


def _mixed(api: Api, number: int) -> Request:
    key = f"key/{number // 10 % 1000}"
    return api.get(key) if number % 10 else api.put(key, value(number))


# Each returns request number `n`. The list is shuffled afterwards.
TRAFFIC: dict[str, Callable[[Api, int], Request]] = {
    "one key": lambda api, n: api.get("key/0"),
    "key reads": lambda api, n: api.get(f"key/{n % KEYS}"),
    "lookups": _lookup,
    "traced lookups": lambda api, n: _traced(_lookup(api, n), n),
    "lookups, new connections": lambda api, n: _traced(_lookup(api, n), n).with_header("Connection", "close"),
    "mixed": _mixed,
    "traced writes": lambda api, n: _traced(api.put(f"key/{n % KEYS}", value(n + KEYS)), n),
    "transactions": lambda api, n: api.put_many({f"key/{(3 * n + i) % KEYS}": value(n) for i in range(3)}),
    "heartbeats": lambda api, n: Request("PUT", f"/v1/agent/check/pass/service:ROLE-{n % CHECKS}"),
    "registrations": lambda api, n: api.register(f"changing-{n % 1000 // 5}", n % 5, n),
}
NOT_ON_ETCD = ("transactions", "heartbeats")
# The cases in the tables of the docs.
HEADLINE = (
    "key reads, leader",
    "traced lookups, leader",
    "traced writes, leader",
    "transactions, leader",
    "registrations, leader",
    "heartbeats, leader",
    "DNS, leader",
    "key reads, follower",
    "traced writes, follower",
)


@cache
def prepared(traffic: str, api: Api, token: str, seed: int) -> list[bytes]:
    requests = [TRAFFIC[traffic](api, number).with_token(token).encode() for number in range(REQUESTS)]
    random.Random(seed).shuffle(requests)
    return requests


class Traffic(Workload):
    def __init__(self, options: argparse.Namespace, name: str) -> None:
        super().__init__(options, name)
        self._has_checks: set[Address] = set()
        self._token = CLIENT_TOKEN if self.acl else ""
        self._unique_header: bool = options.unique_header

    def prepare(self, target: Target) -> None:
        store(target, KEYS, SERVICES, INSTANCES)
        if target.api is not ETCD:
            for role in ("leader",) if self.headline else ROLES:
                self._register_checks(target, target.number_of(role))

    def _register_checks(self, target: Target, number: int) -> None:
        """Consul accepts a heartbeat only at the agent that registered the check, so each node needs its own."""
        if (address := target.addresses[number]) not in self._has_checks:
            check = {"TTL": "1h", "Status": "passing"}
            bodies = (
                {"ID": f"n{number}-{n}", "Name": f"ttl-{n // 5}", "Check": check} for n in range(CHECKS)
            )
            load.fill(address, (put_json("/v1/agent/service/register", body) for body in bodies))
            self._has_checks.add(address)

    def cases(self) -> dict[str, Case]:
        cases: dict[str, Case] = {
            f"{name}, {role}": partial(self._http, name, role) for name in TRAFFIC for role in ROLES
        }
        cases |= {f"DNS, {role}": partial(self._dns, role) for role in ROLES}
        return {title: cases[title] for title in HEADLINE} if self.headline else cases

    def _http(self, traffic: str, role: str, target: Target) -> list[Sample]:
        if target.api is ETCD and traffic in NOT_ON_ETCD:
            return []
        number, run_id = target.number_of(role), os.urandom(8).hex().encode()
        if traffic == "heartbeats":
            self._register_checks(target, number)
        requests = prepared(traffic, target.api, self._token, self.seed)
        requests = [one.replace(_RUN_ID, run_id).replace(b":ROLE-", b":n%d-" % number) for one in requests]
        run = partial(load.closed_loop, target.addresses[number], seconds=self.seconds)
        if not self._unique_header or target.name != "raftreg":
            return throughput(target, partial(run, requests))
        unique = [
            one.replace(b"\r\n", b"\r\nX-Correlation-Id: %b-%016x\r\n" % (run_id, n), 1)
            for n, one in enumerate(requests)
        ]
        # The second run continues the rotation. Repeating the first one's reads would give it more cache hits.
        start = random.randrange(REQUESTS)
        samples = throughput(target, partial(run, requests, start=start))
        plain_rate = samples[0].value
        loss = 1 - run(unique, start=start + round(plain_rate * self.seconds)).rate / plain_rate
        return [*samples, Sample(HEADER_LOSS, 100 * loss, "%")]

    def _dns(self, role: str, target: Target) -> Iterator[Sample]:
        if target.dns_ports:
            queries = [make_query(f"service-{number}.service.consul") for number in range(SERVICES)]
            address = "127.0.0.1", target.dns_ports[target.number_of(role)]
            yield from throughput(target, partial(load.dns_loop, address, queries, self.seconds))

    def verify(self, target: Target) -> None:
        # ACLs filter a lookup instead of rejecting it, so a status of 200 proves little.
        request = _lookup(target.api, SERVICES - 1).with_token(self._token)
        for address in target.addresses:
            count = target.api.count(fetch(address, request, 30.0))
            assert count == INSTANCES, f"a lookup returned {count} of {INSTANCES} instances"


class AclTraffic(Traffic):
    """Default deny. Clients send a token that has one policy."""

    acl = needs_own_cluster = True
    headline_peers = ("consul",)

    def prepare(self, target: Target) -> None:
        write_acl(target, "policy", {"Name": "bench", "Rules": RULES})
        write_acl(target, "token", {"SecretID": CLIENT_TOKEN, "Policies": [{"Name": "bench"}]})
        store(target, KEYS, SERVICES, INSTANCES)
        request = target.api.get("key/0").with_token(CLIENT_TOKEN)
        wait_until(
            "all nodes accept the token", lambda: all(succeeds(at, request) for at in target.addresses)
        )

    def cases(self) -> dict[str, Case]:
        names = ("key reads", "traced lookups", "traced writes")
        roles = ("leader",) if self.headline else ROLES
        return {f"{name}, {role}": partial(self._http, name, role) for name in names for role in roles}
