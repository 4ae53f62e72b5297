"""Configurations, which are keys below `nacos/`. A key's flags hold the type, so a rollback restores that too."""

import hashlib
from typing import Final

from raftreg.access.authorizer import VERDICT, RequiredPermission
from raftreg.errors import Overloaded, Refused
from raftreg.model import KVEntry
from raftreg.model.instances import fold_address
from raftreg.model.limits import VALUE_MAX
from raftreg.nacos.connections import NacosCall, NacosConnection, NacosSubscription, NacosSubscriptions
from raftreg.nacos.messages import Json, NacosConfigRequest, NacosListenRequest
from raftreg.nacos.names import CONFIG_TYPES, TYPE_FLAGS, config_key
from raftreg.registry import Registry
from raftreg.runtime.event_loop import paced
from raftreg.runtime.lru_cache import put_bounded
from raftreg.state import Topic
from raftreg.state.commands import KVDelete, KVSet
from raftreg.state.configuration.history_queries import InstanceValues
from raftreg.state.configuration.rollout_targets import RolloutTarget
from raftreg.state.configuration.rollouts import ROLLOUTS, Rollout
from raftreg.state.configuration.rules import Author
from raftreg.state.queries import KVGet, ServiceNodes
from raftreg.state.tombstones import as_name

MISSING: Final = 300  # With any other error code, clients fall back to their copy on disk.
# Ignoring one of these would send a canary's value to all clients, or lose the key of an encrypted value.
_UNSUPPORTED: Final = ("betaIps", "tag", "grayName", "encryptedDataKey")
_EMPTY_MD5: Final = hashlib.md5(usedforsecurity=False).hexdigest()
_ATTEMPTS: Final = 5
_AT_ONCE: Final = 20  # listeners per event loop iteration
_CACHED_MAX: Final = 4096


class NacosConfigs:
    """Shows keys to Nacos clients."""

    def __init__(self, registry: Registry, subscriptions: NacosSubscriptions) -> None:
        self._registry = registry
        self._subscriptions = subscriptions
        self._md5s: dict[tuple[str, int], str] = {}  # by key and modify_index
        self._address_cache: dict[str, tuple[int, dict[str, list[str]]]] = {}  # see `_targets_by_address`

    async def query(self, call: NacosCall, request: NacosConfigRequest) -> Json:
        """ConfigQueryRequest."""
        key = _permitted_key(call, request, "read")
        entry = self._entry(call.connection, key)
        await self._report_fetch(call.connection, key)
        if entry is None:
            raise Refused(MISSING, "config data not exist")
        # Other programs set no type. Some listeners need one, so it is taken from the file extension.
        flags = (
            entry.flags
            if entry.flags in CONFIG_TYPES
            else TYPE_FLAGS.get(key.rpartition(".")[2].lower(), TYPE_FLAGS["text"])
        )
        return {
            "content": entry.value.decode(errors="replace"),
            "contentType": CONFIG_TYPES[flags],
            "encryptedDataKey": "",
            "md5": self._md5(entry),
            "lastModified": self._registry.state.times.of(entry.modify_index) or 0,
            "beta": False,
        }

    async def publish(self, call: NacosCall, request: NacosConfigRequest) -> Json:
        """ConfigPublishRequest. Any `casMd5` creates a missing configuration, which Dubbo relies on."""
        key = _permitted_key(call, request, "write")
        more = request.addition_map or {}
        for name in filter(more.get, _UNSUPPORTED):
            raise Refused(
                400, f"raftreg does not support {name}: publish without it, or use a staged rollout"
            )
        if request.content is None:
            raise Refused(400, "the request has no content")
        value = request.content.encode()
        flags = TYPE_FLAGS.get((more.get("type") or "").lower(), 0)
        if len(value) > VALUE_MAX:
            raise Refused(413, f"a configuration may have up to {VALUE_MAX} bytes")
        for _ in range(_ATTEMPTS):
            cas = None
            if request.cas_md5:
                entry = self._registry.local(KVGet(key)).value
                if entry is not None and self._md5(entry) != request.cas_md5:
                    raise Refused(500, "Cas publish fail, server md5 may have changed.")
                cas = 0 if entry is None else entry.modify_index
            command = KVSet(key, value, flags, cas)
            if (await call.registry.write(command, author=Author(address=call.connection.peer))).value:
                return {}
        raise Overloaded("the configuration kept changing: try again")

    async def remove(self, call: NacosCall, request: NacosConfigRequest) -> Json:
        """ConfigRemoveRequest."""
        command = KVDelete(_permitted_key(call, request, "write"))
        await call.registry.write(command, author=Author(address=call.connection.peer))
        return {}

    async def listen(self, call: NacosCall, request: NacosListenRequest) -> Json:
        """ConfigBatchListenRequest: add or remove listeners, and return those whose MD5 is outdated.

        Clients send all their listeners together, and a rejection stops them all. So the request is rejected only if
        the token may read none of the keys. The other listeners get no pushes until it may read them.
        """
        contexts = request.config_listen_contexts
        changed = []
        keys = [
            config_key(one.tenant, one.group, one.data_id) async for one in paced(contexts, 10 * _AT_ONCE)
        ]
        readable = {key async for key in paced(keys, 10 * _AT_ONCE) if call.registry.may("key", "read", key)}
        if denied := next((key for key in keys if key not in readable), None):
            if not readable:
                call.registry.require("key", "read", denied)
            if verdict := VERDICT.get():
                verdict.note([str(RequiredPermission("key", "read", denied))], hides=True)
        async for key, one in paced(zip(keys, contexts, strict=True), _AT_ONCE):
            # Clients recognize only their own spelling of the default namespace.
            names = {"tenant": one.tenant or "", "group": one.group, "dataId": one.data_id}
            if not request.listen:
                self._subscriptions.remove(call.connection, (key, one.tenant or ""))
                continue
            client_hash = (one.md5 or "")[:64]
            md5 = self.md5_for(call.connection, key) if key in readable else client_hash
            self._subscriptions.add((key, one.tenant or ""), _Listener(self, call, key, names, md5))
            if not is_current(client_hash, md5):
                changed.append(names)
            elif key in readable:
                await self._report_fetch(call.connection, key)
        return {"changedConfigs": changed}

    def md5_for(self, connection: NacosConnection, key: str) -> str:
        """Return the MD5 of the content that the client would get now, or "" if there is none."""
        entry = self._entry(connection, key)
        return "" if entry is None else self._md5(entry)

    def step_of(self, connection: NacosConnection, key: str) -> int:
        """Return the index of the current step if a key is in a rollout that includes the client, else 0."""
        rollout = self._rollout_of(key)
        return rollout.modify_index if rollout is not None and self._targets_of(connection, rollout) else 0

    def topics_of(self, key: str) -> tuple[Topic, ...]:
        rollout = self._rollout_of(key)
        return ("kv", key), ROLLOUTS, *(() if rollout is None else ServiceNodes(rollout.service).topics())

    def _md5(self, entry: KVEntry) -> str:
        version = entry.key, entry.modify_index
        if version not in self._md5s:
            md5 = hashlib.md5(entry.value.decode(errors="replace").encode(), usedforsecurity=False)
            put_bounded(self._md5s, version, md5.hexdigest(), _CACHED_MAX)
        return self._md5s[version]

    def _entry(self, connection: NacosConnection, key: str) -> KVEntry | None:
        """Return a key's entry, with the new value if the client is in a staged rollout."""
        rollout = self._rollout_of(key)
        targets = [] if rollout is None else self._targets_of(connection, rollout)
        if not targets:
            return self._registry.local(KVGet(key)).value
        query = InstanceValues(key, False, targets[0].long_name, targets[0].place)
        return next(iter(query.run(self._registry.state).value), None)

    async def _report_fetch(self, connection: NacosConnection, key: str) -> None:
        """Record that the client has the staged value of a key, if it is in a rollout.

        A connection that is recognized only by its address stands for one of the instances there.
        """
        rollout = self._rollout_of(key)
        state = self._registry.state
        if rollout is None:
            return
        index = state.index
        has_own_ids = bool(_own_ids(connection, rollout))
        targets = self._targets_of(connection, rollout)
        # Clients that have reconnected continue with the instance of another connection.
        for target in sorted(targets, key=lambda one: (one.client != connection.id, bool(one.fetched))):
            await self._registry.fetches.report(target.long_name, connection.id, index, key.__eq__)
            reader = state.kv_rollouts.target(rollout, target.name).client
            if not has_own_ids and (target.fetched or reader in ("", connection.id)):
                return

    def _rollout_of(self, key: str) -> Rollout | None:
        table = self._registry.state.kv_rollouts
        return table.rollouts.get(table.staged.get(as_name(key), ""))

    def _targets_of(self, connection: NacosConnection, rollout: Rollout) -> list[RolloutTarget]:
        """Return the client's instances in a rollout. Java has a second connection, so the address counts too."""
        state = self._registry.state
        table = state.kv_rollouts
        if own := _own_ids(connection, rollout):
            found = (table.find_reader(state.catalog, rollout, one, address) for one, address in own)
            return [target for target in found if target is not None]
        chosen = self._targets_by_address(rollout)
        names = chosen.get(fold_address(connection.client_ip)) or chosen.get(
            fold_address(connection.peer), []
        )
        return [table.target(rollout, name) for name in names]

    def _targets_by_address(self, rollout: Rollout) -> dict[str, list[str]]:
        """Return the instances of a rollout by address, cached until the rollout or its service changes."""
        catalog = self._registry.state.catalog
        table = self._registry.state.kv_rollouts
        index = max(rollout.modify_index, catalog.service_index(rollout.service))
        if self._address_cache.get(rollout.id, (0,))[0] != index:
            chosen: dict[str, list[str]] = {}
            for name in rollout.instances:
                target = table.target(rollout, name)
                identities = () if target.place else table.shared_ids.find(catalog, target.id).records
                places = [place for service, place in identities if service == rollout.service.lower()]
                for address in [target.place] if target.place else places:
                    chosen.setdefault(address, []).append(name)
            put_bounded(self._address_cache, rollout.id, (index, chosen), _CACHED_MAX // 16)
        return self._address_cache[rollout.id][1]


def _own_ids(connection: NacosConnection, rollout: Rollout) -> list[tuple[str, str]]:
    """Return the ID and address of each instance of the rollout's service that the connection has registered."""
    registration = connection.registrations.get(rollout.service)
    commands = {} if registration is None else registration.desired
    return [
        (one, fold_address(command.service.address if command.service else ""))
        for one, command in commands.items()
    ]


class _Listener(NacosSubscription):
    """`md5` is the last one that the client has, or was notified of."""

    def __init__(self, configs: NacosConfigs, call: NacosCall, key: str, names: Json, md5: str) -> None:
        super().__init__(call.connection, call.secret)
        self._configs = configs
        self._key = key
        self._names = names
        self._md5 = md5
        self._step = configs.step_of(call.connection, key)

    def watched_topics(self) -> tuple[Topic, ...]:
        return self._configs.topics_of(self._key)

    async def push(self, registry: Registry | None) -> None:
        if registry is not None and registry.may("key", "read", self._key):
            md5 = self._configs.md5_for(self.connection, self._key)
            step = self._configs.step_of(self.connection, self._key)
            previous = self._step
            self._step = step
            # A client may have the value before a step chooses its instance. A notification makes it confirm that.
            if md5 != self._md5 or step not in (0, previous):
                self._md5 = md5
                self.connection.send("ConfigChangeNotifyRequest", self._names)


def is_current(client_md5: str, md5: str) -> bool:
    """Return whether a client has the content with this MD5. The Go client sends none for empty content."""
    return client_md5 == md5 or (not client_md5 and md5 == _EMPTY_MD5)


def _permitted_key(call: NacosCall, request: NacosConfigRequest, access: str) -> str:
    key = config_key(request.tenant, request.group, request.data_id)
    call.registry.require("key", access, key)
    return key
