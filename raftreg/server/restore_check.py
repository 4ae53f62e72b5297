"""Restores a snapshot into an in-memory node, to verify it or to create a cluster from it.

The node opens no ports and runs no duties or health checks, so it never contacts the services in the snapshot.
"""

from dataclasses import dataclass

from raftreg import versions
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.snapshot import BODY_MAX, restore
from raftreg.clock import SystemClock
from raftreg.consensus.memory import LocalConsensus
from raftreg.errors import Refused
from raftreg.model import SERVER_SERVICE
from raftreg.registry import Registry, Replica
from raftreg.state import State
from raftreg.state.commands import LevelRaise

_NAME = "drill"


@dataclass(frozen=True, slots=True)
class Restored:
    """The record counts of a restored snapshot, excluding the built-in `consul` service."""

    keys: int
    services: int
    instances: int
    sessions: int
    state_bytes: int = 0  # as the storage quota counts them


async def restore_in_memory(archive: list[bytes], level: int) -> Registry:
    """Restore a snapshot, consuming its list of chunks. Raises Refused if a cluster at `level` would reject it."""
    if sum(map(len, archive)) > BODY_MAX:
        raise Refused(413, f"the file is larger than {BODY_MAX >> 20} MiB")
    clock = SystemClock()
    state = State()
    replica = Replica(state)
    consensus = LocalConsensus(replica, clock, name=_NAME)
    registry = Registry(consensus, replica, clock, node_name=_NAME, datacenter=_NAME)
    await consensus.start()
    await registry.write(LevelRaise(level), as_leader=True)
    await restore(ApiContext(registry=registry, clock=clock, node_name=_NAME, node_id=clock.uuid()), archive)
    return registry


async def dry_run_restore(archive: list[bytes]) -> Restored:
    """Restore a snapshot like `restore_in_memory`, and count its records."""
    registry = await restore_in_memory(archive, versions.LEVEL_MAX)
    state = registry.state
    names = [
        service.name.lower()
        for host in state.catalog.all_hosts()
        for service in host.services.values()
        if service.name != SERVER_SERVICE
    ]
    sessions = len(state.sessions.sessions)
    return Restored(len(state.kv.entries), len(set(names)), len(names), sessions, registry.quota.used)
