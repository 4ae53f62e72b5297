"""The context passed to every handler: the registry, this node's identity and settings, and recent check outputs."""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Generic, Literal, TypeVar

from msgspec import field
from msgspec.structs import replace

from raftreg.access import AclResolver
from raftreg.api.event_filters import EventFilters
from raftreg.api.filter.subsets import choose
from raftreg.api.hints import Hints
from raftreg.api.logins.jwks import KeyCache
from raftreg.api.rejected_registrations import RejectedRegistrations
from raftreg.api.schema.event_stream import EventViews
from raftreg.checks.host_names import HostResolver
from raftreg.clock import Clock
from raftreg.datacenters import Datacenters
from raftreg.datacenters.export_scheduler import ExportScheduler
from raftreg.datacenters.forwarder import Forwarder
from raftreg.duties.deregistration import RemovalHolds
from raftreg.duties.feature_levels import LevelHold
from raftreg.http.message import Request, Response
from raftreg.http.proxies import TrustedProxies
from raftreg.model import Check
from raftreg.registry import Registry, RegistryReader
from raftreg.registry.compaction import Compaction
from raftreg.runtime.lru_cache import put_bounded
from raftreg.runtime.self_checks import NodeSetup
from raftreg.state.silence import HOLD_PERCENT, RemovalHold
from raftreg.structs import FrozenStruct
from raftreg.xds.cache import Discovery

if TYPE_CHECKING:
    import typing_extensions

    from raftreg.tls.server import ServedCertificate

    View = typing_extensions.TypeVar("View", bound=RegistryReader, default=Registry, covariant=True)
else:
    View = TypeVar("View")


# --- Check outputs that are not in the Raft log yet
#
# A heartbeat that changes only the output is not replicated at once: the leader writes it with the next status change,
# or after some minutes. Clients of this agent must see it immediately.

OUTPUTS_MAX: Final = 20_000  # beyond this, the oldest outputs fall back to the replicated ones


class CheckOutputs:
    """Outputs by node and check ID. An entry is valid until the check's `modify_index` changes."""

    def __init__(self) -> None:
        self._outputs: dict[tuple[str, str], tuple[int, str]] = {}

    def note(self, check: Check, output: str) -> None:
        """Record the new output of a check that is otherwise unchanged."""
        key = (check.node, check.id)
        self._outputs.pop(key, None)
        # A long ID would hold memory after its check is deleted.
        if output == check.output or len(check.id) > 1024:
            return
        put_bounded(self._outputs, key, (check.modify_index, output), OUTPUTS_MAX)

    def newest(self, check: Check) -> Check:
        """Return the check with the newest output that this node knows."""
        cached = self._outputs.get((check.node, check.id))
        if cached is None:
            return check
        if cached[0] != check.modify_index:
            # Otherwise the caller is a large response that is still encoding the old check.
            if cached[0] < check.modify_index:
                del self._outputs[(check.node, check.id)]
            return check
        return replace(check, output=cached[1])


REMEMBERED_MAX: Final = 1000


class CachedReads:
    """An LRU set of recent `?cached` queries.

    Consul's agents cache such results and refresh them in the background. A raftreg node has the full state and needs
    no cache: it serves the first such query normally, and repeats as stale reads.
    """

    def __init__(self) -> None:
        self._seen: OrderedDict[int, None] = OrderedDict()

    def seen_before(self, query: object) -> bool:
        """Record the query, and return whether it was already recorded."""
        # Store only a hash, because queries may be large. A collision causes a stale read, which `?cached` allows.
        key = hash(query)
        seen = key in self._seen
        self._seen[key] = None
        self._seen.move_to_end(key)
        if len(self._seen) > REMEMBERED_MAX:
            self._seen.popitem(last=False)
        return seen


class ApiContext(FrozenStruct, Generic[View], frozen=True):
    """The node as seen by HTTP handlers. `settings` holds the remaining values that /v1/agent/self reports."""

    registry: View
    clock: Clock
    node_name: str
    node_id: str  # a UUID
    datacenter: str = "dc1"
    advertise_address: str = "127.0.0.1"
    version: str = ""
    http_port: int = 8500  # 0 if disabled
    https_port: int = 0  # 0 if disabled
    raft_port: int = 8300
    dns_host: str = "0.0.0.0"
    dns_port: int = 0  # 0 if disabled
    scripts: Literal["off", "local", "any"] = "off"  # which clients may register script checks
    register_address: str = "client"  # or "node": the default address of a service
    allowed_hosts: tuple[str, ...] = ()  # extra names accepted in Host headers
    warnings: tuple[str, ...] = ()  # configuration warnings, shown in the node's status
    settings: Mapping[str, object] = field(default_factory=dict)
    render_metrics: Callable[[], bytes] | None = None  # in Prometheus exposition format
    refresh_metrics: Callable[[], Awaitable[None]] | None = None  # call before `render_metrics`
    note_backup: Callable[[float], None] | None = None  # called with the time of each snapshot
    end: Callable[[], None] | None = None  # shuts the process down gracefully
    cached_reads: CachedReads = field(default_factory=CachedReads)
    check_outputs: CheckOutputs = field(default_factory=CheckOutputs)
    hints: Hints = field(default_factory=Hints)
    discovery: Discovery = field(default_factory=lambda: Discovery(choose))
    event_views: EventViews = field(default_factory=EventViews)
    cluster_view: Callable[[], dict[str, object]] | None = None  # see `duties.cluster_history`
    access: AclResolver | None = None  # None disables authorization
    reload: Callable[[str], Awaitable[Sequence[str]]] | None = None  # reloads files, returns errors
    certificate: "ServedCertificate | None" = None  # for HTTPS
    setup: NodeSetup = field(default_factory=NodeSetup)
    hold_removals_above: float | None = HOLD_PERCENT  # percent; None disables it
    agent_view: str = "node"  # or "host": which services the agent endpoints show to a client
    key_cache: KeyCache = field(default_factory=KeyCache)
    summarize_metrics: Callable[[], dict[str, list[dict[str, object]]]] | None = None  # metrics as JSON
    rejections: RejectedRegistrations = field(default_factory=RejectedRegistrations)
    event_filters: EventFilters = field(default_factory=EventFilters)
    datacenters: Datacenters | None = None
    forwarder: Forwarder | None = None
    proxies: TrustedProxies = field(default_factory=TrustedProxies)
    compaction: Compaction | None = None
    level_hold: LevelHold | None = None
    removal_holds: RemovalHolds | None = None  # follows reloads, and overrides `hold_removals_above`
    # The node and ID of each check whose target this node cannot reach, although another member can.
    unreachable_checks: set[tuple[str, str]] = field(default_factory=set)
    exports: ExportScheduler = field(default_factory=ExportScheduler)
    cluster_id: Callable[[], str] = str  # returns "" until the node belongs to a cluster
    host_resolver: HostResolver = field(default_factory=HostResolver)
    agent_scope: str = "auto"  # or "host": which requests concern the sender's host instead of this node

    @property
    def removal_hold(self: "ApiContext") -> RemovalHold | None:
        """Why DeregisterCriticalServiceAfter is suspended for all instances, or None."""
        if self.removal_holds is not None:
            return self.removal_holds.current()
        state = self.registry.state
        return state.catalog.silence.hold(self.clock.wall(), self.hold_removals_above, state.times)

    @property
    def has_links(self) -> bool:
        """Whether links to other datacenters are configured."""
        return self.datacenters is not None and bool(self.datacenters.links)

    @property
    def exposure(self) -> tuple[str, ...]:
        """Warnings about unprotected access. Empty under default deny."""
        return () if self.access is not None and self.access.mode == "deny" else self.warnings

    @property
    def endings(self) -> tuple[str, ...]:
        """Warnings about expiring certificates."""
        return () if self.certificate is None else self.certificate.warnings()


# For catalog and health lookups, which also run on the copies of other datacenters.
LookupContext = ApiContext[RegistryReader]
Handler = Callable[[ApiContext, Request], Awaitable[Response]]
