"""Performance goals. Most are ratios to a peer in the same run, because absolute numbers depend on the machine."""

from collections.abc import Iterator
from statistics import median

from bench.harness.clusters import ROLES
from bench.harness.results import HEADER_LOSS, RATE, Key, Results

BEST, ABSOLUTE = "best", ""
HEADER_LOSS_MAX = 15  # percent, for every case
# The minimum ratio of throughput to the best peer, at the leader and at a follower.
_THROUGHPUT = {
    ("traffic", "one key"): (2, 3),
    ("traffic", "key reads"): (1.1, 1.5),
    ("traffic-acl", "key reads"): (1.1, 1.5),
    ("traffic", "lookups"): (3, 3),
    ("traffic", "traced lookups"): (3, 3),
    ("traffic-acl", "traced lookups"): (3, 3),
    ("traffic", "lookups, new connections"): (2, 2),
    ("traffic", "mixed"): (2, 2),
    ("traffic", "traced writes"): (1.5, 1.5),
    ("traffic-acl", "traced writes"): (2, 2),
    ("traffic", "transactions"): (1.25, 1.5),
    ("traffic", "heartbeats"): (4, 4),
    ("traffic", "DNS"): (1.75, 1.75),
    ("traffic", "registrations"): (1.25, 1.25),
    ("writes", "64 clients"): (1.25, 1.25),
    ("registrations", "catalog"): (1.25, 1.25),
    ("reads", "key, default"): (1, 2),
    ("reads", "3 instances, default"): (1.5, 3),
    ("reads", "50 instances, default"): (4, 8),
}
GOALS: dict[Key, tuple[str, float]] = {
    (workload, f"{case}, {role}", "rate"): (BEST, bound)
    for (workload, case), bounds in _THROUGHPUT.items()
    for role, bound in zip(ROLES, bounds, strict=True)
} | {
    ("resources", "idle", "CPU of all nodes"): (ABSOLUTE, 2.6),
    ("resources", "idle", "memory of a node"): (ABSOLUTE, 60),
    ("resources", "KV PUT, 64 clients", "CPU per 10,000"): (BEST, 1),
    ("resources", "KV GET, 64 clients", "CPU per 10,000"): ("consul", 1),
    ("resources", "100,000 keys, 10,000 instances", "memory of a node"): ("etcd", 1.5),
    ("writes", "1 client, leader", "p50"): (BEST, 0.85),
    ("writes", "1 client, follower", "p50"): (BEST, 0.85),
    ("registrations", "agent, leader", "rate"): ("consul", 15),
    ("reads", "key, consistent, follower", "rate"): ("consul", 2),
    ("reads", "key, stale, follower", "rate"): ("consul", 1),
    ("watch", "1 watchers, leader", "p50"): (BEST, 0.9),
    ("watch", "1000 watchers, leader", "p50"): ("consul", 0.5),
    ("watch", "1000 watchers, leader", "p99"): ("consul", 0.5),
    ("watch", "1 watchers, stale follower", "p50"): ("etcd", 0.5),
    ("watch", "1000 watchers, stale follower", "p50"): ("etcd", 0.5),
    ("restart", "one node", "until ready"): (BEST, 1),
    ("restart", "all nodes", "until a write"): (BEST, 1),
    ("failover", "kill -9", "outage p50"): ("etcd-fast", 0.5),
    ("failover", "kill -9", "outage max"): ("etcd-fast", 1),
    ("failover", "pause", "outage p50"): ("etcd-fast", 1.5),
}


def evaluate(results: Results) -> Iterator[tuple[Key, str, list[float], str, bool]]:
    """Yield the key, peer, ratio per round, goal and outcome of each goal that the results can decide."""
    for key, unit in results.units().items():
        if key in GOALS or key[2] == HEADER_LOSS:
            against, bound = GOALS.get(key, (ABSOLUTE, HEADER_LOSS_MAX))
            peer = results.best_peer(key) if against == BEST else against
            values = results.values(key, "raftreg") if against == ABSOLUTE else results.ratios(key, peer)
            if values and unit == RATE:
                yield key, peer, values, f">= {bound:g}", median(values) >= bound
            elif values:
                yield key, peer, values, f"<= {bound:g}", median(values) <= bound
