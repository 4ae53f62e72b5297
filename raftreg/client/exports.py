"""The public names of the library, which `raftreg.client` re-exports lazily."""

from raftreg.client.client import AsyncClient
from raftreg.client.configuration.followed import FollowedSettings
from raftreg.client.core.subscriptions import ChangeSubscription
from raftreg.client.errors import (
    Busy,
    ClientError,
    Conflict,
    InvalidSettings,
    LockLost,
    NoInstance,
    StaleRollback,
    TooOld,
    Unavailable,
    Unknown,
)
from raftreg.client.events import RegistryChange
from raftreg.client.failover import Stats, Try
from raftreg.client.identity import MeshIdentity
from raftreg.client.keys.transactions import Delete, Expect, Get, Put, TxnResult
from raftreg.client.locking.leaders import Leadership
from raftreg.client.locking.lock import Lock
from raftreg.client.locking.sync_lock import BlockingLock
from raftreg.client.records import Entry, HistoryEntry, Instances, RolledBack, ServiceInstance
from raftreg.client.services.load_balancing import (
    consistent_hash,
    least_latency,
    random,
    round_robin,
    weighted,
)
from raftreg.client.serving.registration import RegisteredProgram
from raftreg.client.supervision import Health, WatchHealth
from raftreg.client.sync import BlockingRegistration, BlockingSettings, Client
from raftreg.errors import Denied, RaftregError, Refused

__all__ = [
    "AsyncClient",
    "BlockingLock",
    "BlockingRegistration",
    "BlockingSettings",
    "Busy",
    "ChangeSubscription",
    "Client",
    "ClientError",
    "Conflict",
    "Delete",
    "Denied",
    "Entry",
    "Expect",
    "FollowedSettings",
    "Get",
    "Health",
    "HistoryEntry",
    "Instances",
    "InvalidSettings",
    "Leadership",
    "Lock",
    "LockLost",
    "MeshIdentity",
    "NoInstance",
    "Put",
    "RaftregError",
    "Refused",
    "RegisteredProgram",
    "RegistryChange",
    "RolledBack",
    "ServiceInstance",
    "StaleRollback",
    "Stats",
    "TooOld",
    "Try",
    "TxnResult",
    "Unavailable",
    "Unknown",
    "WatchHealth",
    "consistent_hash",
    "least_latency",
    "random",
    "round_robin",
    "weighted",
]
