"""What a node remembers about its clients, and which of their subscriptions a change affects."""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from itertools import count, islice
from typing import Final

from msgspec import field

from raftreg.access import AclResolver
from raftreg.errors import Overloaded, RaftregError, Refused
from raftreg.nacos.messages import Json, encode_payload
from raftreg.registry import Registry
from raftreg.runtime.event_loop import JobScheduler, spread
from raftreg.state import EVERYTHING, Topic
from raftreg.state.changes import TREE
from raftreg.state.commands import Register
from raftreg.structs import FrozenStruct, MutableStruct

log = logging.getLogger(__name__)

ENTRIES_MAX: Final = 10_000  # subscriptions, and registered services, of one connection
_TOTAL_MAX: Final = 200_000  # subscriptions over gRPC, and again over HTTP, which take about 1.2 KB each
_GUARANTEED_COUNT: Final = 100  # subscriptions that a connection may have even above _TOTAL_MAX
_WOKEN_AT_ONCE: Final = 8  # connections per event loop iteration
_SYNC_REMOVALS_MAX: Final = 16  # subscriptions that are removed at once
_REMOVED_AT_ONCE: Final = 500  # subscriptions per event loop iteration
_TOKENS_AT_ONCE: Final = 50
_MODULES: Final = {"NotifySubscriberRequest": "naming", "ConfigChangeNotifyRequest": "config"}
_TOKEN: Final = "nacos-token"  # with a secret, the topic of the subscriptions that depend on its permissions


class NacosSubscription(ABC):
    """A client's interest in a service or a configuration. `secret` is the token with which it subscribed."""

    def __init__(self, connection: "NacosConnection", secret: str) -> None:
        self.connection = connection
        self.secret = secret
        self.topics: tuple[Topic, ...] = ()  # maintained by NacosSubscriptions

    @abstractmethod
    def watched_topics(self) -> tuple[Topic, ...]:
        """Return the topics on which the client's view depends now."""

    @abstractmethod
    async def push(self, registry: Registry | None) -> None:
        """Queue a push if the client's view has changed. `registry` is None if the token is no longer valid."""


class NacosRegistration(MutableStruct):
    """A connection's ephemeral instances of one service. `written` has all IDs that may be in the catalog."""

    secret: str = ""
    desired: dict[str, Register] = field(default_factory=dict)
    written: set[str] = field(default_factory=set)


class NacosConnection:
    """One TCP connection. Its calls carry no ID: they belong to the stream on the same connection."""

    def __init__(self, connection_id: str, peer: str, now: float) -> None:
        self.id = connection_id
        self.peer = peer
        self.client_ip = ""
        self.heard_at = now
        self.client_version = ""
        self.probed_at: float | None = None  # when the unanswered ClientDetectionRequest was sent
        self.is_set_up = asyncio.Event()
        self.is_closed = False
        self.reset_at: float | None = None  # when the ConnectResetRequest was sent
        self.registrations: dict[str, NacosRegistration] = {}  # by name in the catalog
        self.writing = asyncio.Lock()  # orders the changes of `registrations`
        self.subscriptions: dict[Hashable, NacosSubscription] = {}
        self.outdated: dict[NacosSubscription, None] = {}
        self.outbox: deque[bytes] = deque()
        self.has_work = asyncio.Event()
        self._request_ids = count(1)

    def send(self, kind: str, body: Json) -> None:
        """Queue a request to the client."""
        common = {"headers": {}, "requestId": str(next(self._request_ids))}
        self.outbox.append(encode_payload(kind, common | body | {"module": _MODULES.get(kind, "internal")}))
        self.has_work.set()


class NacosCall(FrozenStruct, frozen=True):
    """One request. `registry` has the permissions of its token, and has passed a read barrier."""

    connection: NacosConnection
    registry: Registry
    secret: str


def registry_for(access: AclResolver, secret: str, peer: str) -> Registry:
    """Return the registry with the token's current permissions. Raises Refused (403) for an unknown token."""
    return access.open if access.mode == "off" else access.enter(secret, "" if secret else peer)


def registry_if_valid(access: AclResolver, secret: str, peer: str) -> Registry | None:
    try:
        return registry_for(access, secret, peer)
    except Refused:
        return None


class NacosSubscriptions:
    """The subscriptions of all connections by topic. A change marks them as outdated and wakes their connections."""

    def __init__(self, access: AclResolver) -> None:
        self._access = access
        self._by_topic: dict[Topic, set[NacosSubscription]] = {}
        self._rights: dict[Topic, Hashable] = {}  # of each token, when it was last checked
        self._removals = JobScheduler()
        self._count = 0
        access.registry.on_topics(self._on_topics)
        access.on_change(lambda: spread(map(self._check_token, tuple(self._rights)), _TOKENS_AT_ONCE))

    def add(self, key: Hashable, subscription: NacosSubscription, delay_s: float = 0.0) -> None:
        """Add or replace a subscription, whose pushes begin after the delay.

        Raises Refused (413) past the connection's limit, and Overloaded past the node's.
        """
        connection = subscription.connection
        is_new = key not in connection.subscriptions
        if is_new and self._count >= _TOTAL_MAX and len(connection.subscriptions) >= _GUARANTEED_COUNT:
            raise Overloaded(f"this node has {_TOTAL_MAX} Nacos subscriptions: use another node")
        self.remove(connection, key)
        if len(connection.subscriptions) >= ENTRIES_MAX:
            raise Refused(413, f"a connection may have up to {ENTRIES_MAX} subscriptions")
        if not connection.is_closed:
            connection.subscriptions[key] = subscription
            self._count += 1
            asyncio.get_running_loop().call_later(delay_s, self._begin, key, subscription)

    def _begin(self, key: Hashable, subscription: NacosSubscription) -> None:
        connection = subscription.connection
        if connection.subscriptions.get(key) is subscription:
            connection.outdated[subscription] = None
            connection.has_work.set()

    def remove(self, connection: NacosConnection, key: Hashable) -> None:
        subscription = connection.subscriptions.pop(key, None)
        if subscription is not None:
            self._count -= 1
            connection.outdated.pop(subscription, None)
            self._watch(subscription, ())

    def remove_all(self, connection: NacosConnection) -> None:
        """Remove the subscriptions of a connection that has ended. Many are removed in later event loop iterations."""

        def remove_some() -> bool:
            for key in tuple(islice(reversed(connection.subscriptions), _REMOVED_AT_ONCE)):
                self.remove(connection, key)
            return bool(connection.subscriptions)

        if len(connection.subscriptions) > _SYNC_REMOVALS_MAX:
            self._removals.run(remove_some)
        else:
            remove_some()

    async def refresh_one(self, connection: NacosConnection) -> None:
        """Bring the connection's oldest outdated subscription up to date."""
        subscription = next(iter(connection.outdated))
        token = _TOKEN, subscription.secret
        self._watch(subscription, (token, *subscription.watched_topics()))
        self._check_token(token)
        del connection.outdated[subscription]
        try:
            await subscription.push(registry_if_valid(self._access, subscription.secret, connection.peer))
        except RaftregError as error:  # The permissions changed meanwhile, which marks it as outdated again.
            log.debug("a push to the Nacos client at %s was dropped: %s", connection.peer, error)

    def _check_token(self, token: Topic) -> None:
        """Mark a token's subscriptions if its permissions have changed. Most ACL writes concern other tokens."""
        if token in self._by_topic:
            try:
                permissions = registry_for(self._access, token[1], "").rights
            except Refused:
                permissions = False
            if self._rights.setdefault(token, permissions) != permissions:
                self._rights[token] = permissions
                self._mark((token,))

    def _watch(self, subscription: NacosSubscription, topics: tuple[Topic, ...]) -> None:
        for topic in set(subscription.topics).difference(topics):
            self._by_topic[topic].remove(subscription)
            if not self._by_topic[topic]:
                del self._by_topic[topic]
                self._rights.pop(topic, None)
        subscription.topics = topics
        for topic in topics:
            self._by_topic.setdefault(topic, set()).add(subscription)

    def _on_topics(self, topics: Sequence[Topic]) -> None:
        watched = self._by_topic
        for topic in topics if watched else ():
            if topic in watched:
                self._mark((topic,))
            elif topic == EVERYTHING:
                self._mark(watched)
            elif topic[0] == TREE:
                self._mark(one for one in watched if one[0] == "kv" and one[1].startswith(topic[1]))

    def _mark(self, topics: Iterable[Topic]) -> None:
        woken: dict[asyncio.Event, None] = {}
        for topic in topics:
            for subscription in self._by_topic[topic]:
                subscription.connection.outdated[subscription] = None
                woken[subscription.connection.has_work] = None
        spread(map(asyncio.Event.set, woken), _WOKEN_AT_ONCE)
