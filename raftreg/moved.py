"""Old import paths: modules and public names that were moved or renamed can still be imported from their old places.

Each line of the table has an old module, its new place (`=`: it stayed), and names that are not there under the old
name: `Old=New`, or `name=module:name`. A line that begins with blanks goes on with the one before it.
"""

import sys
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, Final

_TABLE: Final = """
api.absent api.endpoints.absent
api.acl api.endpoints.acl
api.agent_checks api.endpoints.agent.checks
api.agent_definitions api.schema.agent
api.agent_health api.endpoints.agent.health
api.agent_maintenance api.endpoints.agent.maintenance
api.agent_membership api.endpoints.agent.membership
api.agent_records api.endpoints.agent.records local_check=former:local_check local_service=former:local_service
    services_named=former:services_named
api.agent_self api.endpoints.agent.this_node
api.agent_services api.endpoints.agent.services
api.archive api.schema.archive
api.bodies api.schema.catalog ADDRESSES=api.schema.catalog_fields:ADDRESSES
    CONNECT=api.schema.catalog_fields:CONNECT DEREGISTER=api.schema.catalog_fields:DEREGISTER
    HEALTH_CHECK=api.schema.catalog_fields:HEALTH_CHECK NODE_SERVICE=api.schema.catalog_fields:NODE_SERVICE
    PROXY=api.schema.catalog_fields:PROXY REGISTER=api.schema.catalog_fields:REGISTER
    SERVICE_FIELDS=api.schema.catalog_fields:SERVICE_FIELDS WEIGHTS=api.schema.catalog_fields:WEIGHTS
api.body_shapes api.schema.catalog_fields
api.cached api.context
api.catalog api.endpoints.catalog T=api.endpoints.near:T select=former:select
api.check_kinds api.endpoints.agent.check_kinds
api.clients api.endpoints.agent.records
api.cluster_status api.endpoints.cluster_status
api.config_entries api.endpoints.config
api.config_rules api.schema.config_rules
api.config_shapes api.schema.config_entry
api.connection api.server.connection Connections=HttpConnections Connection=HttpConnection
    HEAD_S=api.server.head_limit:HEAD_S HEAD_BYTES_MAX=api.server.head_limit:HEAD_BYTES_MAX
api.coordinates api.endpoints.coordinate
api.decode api.schema.decode
api.eager api.server.eager
api.encode api.schema.json_text
api.events api.endpoints.event
api.failures api.errors
api.filter = ListOf=api.schema.decode:ListOf MapOf=api.schema.decode:MapOf
api.filter.schema = ListOf=ListField MapOf=MapField Scalar=ScalarField
api.heads api.server.known_heads
api.health api.endpoints.health HealthRows=former:HealthRows
api.http api.message Connection=ClientConnection Query=QueryString is_printable=former:is_printable
api.json_text api.schema.json_text
api.kv api.endpoints.kv
api.listener api.server.listener
api.localhost_checks api.endpoints.agent.localhost_checks
api.measured api.counting
api.member_changes api.endpoints.members
api.members api.member_ids
api.metadata api.schema.catalog
api.monitor api.endpoints.agent.monitor
api.near api.endpoints.near sort_near=former:sort_near
api.operator api.endpoints.operator
api.options api.request_options Options=RequestOptions
api.page api.endpoints.page
api.parameters api.request_options
api.prepared api.endpoints.query
api.prepared_bodies api.schema.query
api.probe_kinds api.schema.catalog
api.proxies api.schema.catalog
api.remote_registrations api.endpoints.agent.remote_registrations
api.render api.responses json_bytes=api.schema.json_text:json_bytes
api.selectors api.filter.selectors
api.server_health api.endpoints.server_health Server=ServerHealth
api.session api.endpoints.session
api.shapes api.schema.views
api.sidecars api.endpoints.agent.sidecars
api.snapshots api.endpoints.snapshot
api.status api.endpoints.status
api.txn api.endpoints.txn
api.usage api.endpoints.operator
api.webserver api.server.aiohttp_server
api.whole api.server.whole_response
chance checkers.chance
checkers = Watch=WatchedRead
checkers.history = Watch=WatchedRead
checkers.linearizability = Violation=Contradiction
checkers.snapshots = Snapshot=AccountsRead Transfer=AccountsTransfer
checks.grpc = Call=GrpcCall
checks.http = Target=HttpTarget
checks.http1 = Exchange=HttpExchange
checks.http2 = Connection=Http2Connection
checks.names = Resolver=HostResolver
checks.outcome = Outcome=CheckOutcome
cli.client = ANSWER_TIMEOUT_S=former:ANSWER_TIMEOUT_S Answer=HttpAnswer CONNECT_TIMEOUT_S=former:CONNECT_TIMEOUT_S
    DEFAULT_ADDRESS=former:DEFAULT_ADDRESS address_from=former:address_from
cli.groups = Group=CommandGroup
cli.hcl hcl
cli.nodes = DEFAULT_PORT=node_variables:DEFAULT_PORT
cli.options = client_for=cli.nodes:client_for
cluster_commands commands.cluster
codec commands.codec
commands = Request=WriteRequest
config = T=config.sources:T
consensus.addressbook consensus.cluster.address_book
consensus.admission consensus.cluster.admission
consensus.applied consensus.runner.runner
consensus.boot consensus.cluster.bootstrap
consensus.calls consensus.runner.leader_calls Calls=LeaderCalls
consensus.catch_up consensus.core.progress CatchUp=Progress
consensus.changeover consensus.storage.directory_swap
consensus.changes consensus.core.member_changes Changes=MemberChanges
consensus.checksum consensus.storage.checksum
consensus.circle consensus.cluster.cluster_peers Circle=ClusterPeers Outside=PeerActions
consensus.dialer consensus.network.dialer
consensus.disk consensus.storage.disk
consensus.disk_watch consensus.core.disk_health DiskWatch=DiskHealth
consensus.driver consensus.runner.runner Driver=RaftRunner Surroundings=consensus.environment:Callbacks
consensus.election consensus.core.election Transfer=LeadershipTransfer
consensus.engine consensus.core.raft Committed=consensus.core.member_changes:Committed Engine=Raft
consensus.exchange consensus.network.connections Exchange=Connections
consensus.feed consensus.core.progress Feed=Progress
consensus.files consensus.storage.atomic_files
consensus.founding consensus.cluster.bootstrap
consensus.frames consensus.network.frames
consensus.guard consensus.core.replication Guard=Replication Message=consensus.core.member:Message
consensus.hello consensus.network.handshake
consensus.hub consensus.network.connection Hub=ConnectionOwner
consensus.identity consensus.cluster.identity
consensus.jobs consensus.storage.disk_thread Worker=DiskJobs
consensus.journal consensus.storage.raft_log Journal=RaftLog Log=LogRecords Placed=MembersEntry
consensus.link consensus.network.connection Link=Connection link_factory=connection_factory
consensus.local consensus.memory
consensus.machinery consensus.environment Machinery=Environment MakeWires=MakeTransport Wires=Transport
    real_machinery=real_environment
consensus.messages = APPEND=APPEND_ENTRIES PREVOTE=PREVOTE_GRANTED PREVOTE_ASK=REQUEST_PREVOTE
    READ_ASK=REQUEST_READ_INDEX SNAPSHOT=INSTALL_SNAPSHOT TAKE_OVER=TIMEOUT_NOW VOTE=VOTE_GRANTED
    VOTE_ASK=REQUEST_VOTE
consensus.newer consensus.core.newer_formats Newer=NewerFormats
consensus.notices consensus.network.log_once Notices=LogOnce
consensus.operations consensus.runner.admin Operations=Admin
consensus.peer_book consensus.cluster.seen_starts PeerBook=SeenStarts
consensus.peers consensus.cluster.peers
consensus.reads consensus.core.read_index ReadAnswer=ReadIndexCallback Reads=ReadIndex
consensus.recovery consensus.runner.open_log MakeEngine=MakeRaft
consensus.seams consensus.core.syncobj ATTRIBUTES=METHODS
consensus.segment consensus.storage.segment_format NewerFormat=NewerSegment
consensus.segments consensus.storage.segments
consensus.serializer consensus.core.snapshots Serializer=Snapshotter
consensus.snapshot consensus.storage.snapshot_files
consensus.snapshot_transfer consensus.core.snapshot_transfer STALLED_S=consensus.core.progress:STALLED_S
    Sending=consensus.core.progress:Sending SnapshotTransfers=SnapshotTransfer
consensus.survivor consensus.offline_recovery
consensus.target consensus.network.connection Target=DialTarget
consensus.told consensus.cluster.members_notice Notice=MembersNotice
consensus.transport consensus.network.transport Transport=TcpTransport
consensus.waiting consensus.cluster.waiting
consensus.wal consensus.storage.wal
consensus.world consensus.environment World=Callbacks
consensus.writer consensus.storage.disk_thread ThreadWriter=RealDiskThread Writer=DiskThread
dns = Reply=DnsReply
dns.answerer = Reply=DnsReply
dns.making = Collected=CollectedRecords
dns.plans = Group=RecordGroup Plan=AnswerPlan
dns.resolver = Lookup=dns.making:Lookup
dns.reverse = Hosts=former:Hosts
dns.settings config.dns
dns.zone = reverse_address=former:reverse_address
dns_options config.dns
duties.autopilot = Watch=MemberWatch
duties.duties = Worker=DutyWorker
duties.sessions = AT_ONCE_MAX=duties.deadlines:AT_ONCE_MAX
fallbacks runtime.fallbacks
garbage runtime.garbage
instances model.instances
logs runtime.logs
metrics runtime.metrics
ports runtime.ports
query_commands commands.prepared_queries
records commands.records
registry.changes registry.leader_changes
registry.messages registry.leader_messages
registry.sharing errors
registry.writes = READING_BYTES=former:READING_BYTES
settings config.settings
server = DRAIN_S=front:DRAIN_S
sim.clients = Client=SimulatedClient
sim.faults = Fault=SimulatedFault
sim.host = Host=SimulatedHost
sim.profiles = Membership=MembershipBounds
sim.progress = Progress=ClusterProgress
sim.run = Outcome=RunOutcome
sim.sweep = Plan=SweepPlan
sim.wires = Handshake=SimulatedHandshake
state = Query=StateQuery
state.blocks = Record=TableRecord
state.catalog = Host=state.host:Host NODE_LEVEL=state.host:NODE_LEVEL Places=former:Places
    speaks_connect=former:speaks_connect
state.queries = Query=StateQuery
state.tables = Collected=CollectedParts
templates model.query_templates
transactions commands.transactions Operation=TxnOperation Outcome=TxnOutcome
turns runtime.turns Admission=TurnAdmission
verify.caller = Reply=CallEnd World=SharedRun
verify.drive = Progress=RunProgress
verify.exchange = Answer=NodeAnswer Connection=NodeConnection
verify.faults = Fault=FaultKind
verify.membership = Membership=MembersClient
verify.options = Options=VerifyOptions
verify.record = Call=RecordedCall Record=RunRecord
verify.target = Target=VerifyTarget
verify.verdict = Outcome=VerdictKind
verify.wires = Wires=FaultyWires
watch registry.watch Watch=Watches
"""


@cache
def _table() -> dict[str, tuple[str, dict[str, str]]]:
    """Old module -> new module, and old name -> `module:name`."""
    table = {}
    for line in _TABLE.strip().replace("\n    ", " ").splitlines():
        old, new, *pairs = line.split()
        new = f"raftreg.{old if new == '=' else new}"
        places = (pair.split("=") for pair in pairs)
        names = {name: f"raftreg.{place}" if ":" in place else f"{new}:{place}" for name, place in places}
        table[f"raftreg.{old}"] = new, names
    return table


def _find(old: str, name: str) -> Any:
    new, names = _table()[old]
    place = names.get(name) or (f"{new}:{name}" if new != old else "")
    module, _, present = place.partition(":")
    if not place or not hasattr(import_module(module), present):
        raise AttributeError(f"module {old!r} has no attribute {name!r}")
    return getattr(import_module(module), present)


class _OldModule:
    """The loader of a module that was moved: its names are looked up at the new places."""

    def create_module(self, spec: ModuleSpec) -> None:
        """Use an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        """Add the function that Python asks for names that a module does not have."""
        module.__dict__["__getattr__"] = lambda name: _find(module.__name__, name)


class _SameModule:
    """The loader of a module that stayed, and has names that were changed."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        """Run the module; then have Python ask here for names that it does not have."""
        self._loader.exec_module(module)
        module.__dict__.setdefault("__getattr__", lambda name: _find(module.__name__, name))


class _Finder:
    """What Python asks first for each module."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """The module under its old name; None for those that were not changed."""
        if name not in _table():
            return None
        new, _ = _table()[name]
        if new != name:
            return ModuleSpec(name, _OldModule())  # type: ignore[arg-type]  # importlib asks for these two methods only
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None:
            spec.loader = _SameModule(spec.loader)  # type: ignore[assignment]  # it passes all else on
        return spec


def install() -> None:
    """Let old import paths work from now on."""
    sys.meta_path.insert(0, _Finder())
