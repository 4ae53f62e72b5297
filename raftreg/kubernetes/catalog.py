"""The registry's side: the sync's catalog node, the services that it imports, and its own health check."""

import asyncio
import json
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import aclosing
from typing import Final

from raftreg.client.core.blocking_queries import responses
from raftreg.client.core.transport import Requests
from raftreg.client.errors import TooOld, Unavailable, Unknown
from raftreg.client.events import EventStream
from raftreg.client.failover import RegistryRequest, Reply, error_text
from raftreg.client.locking.lock import Lock
from raftreg.client.supervision import WatchState, describe_failure
from raftreg.errors import RaftregError, Refused
from raftreg.kubernetes import plan
from raftreg.kubernetes.plan import InstanceWrite, Json, PodInstance, SideUnreachable, SyncError, SyncScope
from raftreg.model.acl import ANONYMOUS
from raftreg.model.instances import SERVICE_MAINTENANCE
from raftreg.model.kubernetes import SERVICE_META
from raftreg.runtime import SYNC_SERVICE

log = logging.getLogger("raftreg.kubernetes")

TIMEOUT_S: Final = 10.0
_HEDGE_S: Final = 2.0  # lists and transactions are large, and sending them to every node would only add load
_OPERATIONS_MAX: Final = 127  # in a transaction, besides the check of the lock
_BYTES_MAX: Final = 128 * 1024
_TTL: Final = "30s"  # outlasts a change of the writer
_FILTERED_LIST_S: Final = (
    5.0  # between lists while ACLs hide instances, since no event reports a new permission
)
_READ_PAUSE_S: Final = 0.1  # between the blocking queries for one service


async def _send(requests: Requests, request: RegistryRequest) -> Reply:
    try:
        return await requests.send(request, TIMEOUT_S, _HEDGE_S)
    except (Unavailable, Unknown) as error:
        is_untrusted = error.tries and all("no TLS connection" in one.why for one in error.tries)
        if is_untrusted:
            raise SyncError(describe_failure(error)) from None
        raise SideUnreachable(describe_failure(error)) from error


async def _is_filtered(requests: Requests, reply: Reply) -> bool:
    """Return whether ACLs may have hidden results. Nodes do not reveal that to the anonymous token."""
    if reply.is_filtered or requests.has_token:
        return reply.is_filtered
    own = await _send(requests, RegistryRequest("GET", "/v1/acl/token/self", accept=(200, 401)))
    if own.status == 401 or (token := own.json())["AccessorID"] != ANONYMOUS:
        return False
    has_rules = token.get("Policies") or token.get("Roles")
    return bool(has_rules) or own.headers.get("X-Consul-Default-ACL-Policy") == "deny"


class CatalogNode:
    """The sync's node. It is listed once, updated by the sync's writes, and listed again after those of others."""

    def __init__(self, requests: Requests, scope: SyncScope) -> None:
        self._requests = requests
        self._scope = scope
        self._own_indexes: set[int] = set()
        self._seen_indexes: set[int] = set()
        self._list_at = 0.0
        self.exists = False
        self.is_filtered = False
        # The sync logs failures itself, together with its other problems.
        self._watch = WatchState(
            "watch of the catalog node", requests.clock, warn=log.debug, inform=log.debug
        )
        # By the name of the Kubernetes Service, then by ID.
        self.instances: dict[str, dict[str, PodInstance]] = {}
        self.foreign_ids: set[str] = set()
        self.edited_ids: set[str] = set()  # instances in maintenance, or with a changed weight

    @property
    def error(self) -> Exception | str | None:
        """Why the changes of others go unnoticed. A short failure, as in a failover, does not count."""
        return None if self._watch.health().ok else self._watch.failure

    async def refresh(self) -> None:
        """List the node if it may have changed. Raises SyncError if it is hidden or belongs to another program."""
        seen = self._seen_indexes
        self._seen_indexes = set()
        is_changed = not seen <= self._own_indexes
        # The changes of one command may arrive in two batches, so its index is retained.
        newest = max(seen, default=0)
        self._own_indexes = {index for index in self._own_indexes if index >= newest}
        now = self._requests.clock.now()
        if not is_changed and now < self._list_at:
            return
        # Set before the list, so that an invalidation during it is not lost.
        self._list_at = math.inf
        try:
            await self._load()
        except BaseException:
            self.invalidate()
            raise
        if self.is_filtered:
            self._list_at = min(self._list_at, now + _FILTERED_LIST_S)

    def invalidate(self) -> None:
        self._list_at = 0.0

    async def _load(self) -> None:
        name = self._scope.node
        marks = self._scope.meta.items()
        services = await _send(self._requests, RegistryRequest("GET", f"/v1/catalog/node-services/{name}"))
        checks = await _send(self._requests, RegistryRequest("GET", f"/v1/health/node/{name}"))
        listing = services.json() or {}
        node = listing.get("Node")
        if node is None and await _is_filtered(self._requests, services):
            raise SyncError(f'ACLs hide the catalog node. Use a token with node:write "{name}".')
        if node is not None and not marks <= (node["Meta"] or {}).items():
            raise SyncError(
                f'The catalog node "{name}" was not created by this sync. Choose another --cluster.'
            )
        self.exists = node is not None
        self.is_filtered = await _is_filtered(self._requests, checks)
        check_rows = checks.json()
        statuses = {check["CheckID"]: check["Status"] for check in check_rows}
        self.instances = defaultdict(dict)
        self.foreign_ids = set()
        self.edited_ids = {
            one["ServiceID"] for one in check_rows if one["CheckID"].startswith(SERVICE_MAINTENANCE)
        }
        for row in listing.get("Services") or ():
            if row["Weights"] != plan.DEFAULT_WEIGHTS:
                self.edited_ids.add(row["ID"])
            meta = row["Meta"] or {}
            if marks <= meta.items() and SERVICE_META in meta:
                self.instances[meta[SERVICE_META]][row["ID"]] = plan.registered_instance(row, statuses)
            else:
                self.foreign_ids.add(row["ID"])

    async def follow(self, since: int, changed: Callable[[], None]) -> None:
        """Notice every change of the node after the index `since`. Never returns."""
        delays = plan.retry_delays()
        filters = {"node": self._scope.node, "kind": ["node", "service", "check"]}
        while True:
            stream = EventStream(self._requests, since, filters, self._watch)
            try:
                async with aclosing(self._requests.watches.iterate(self._watch, stream.resume)) as messages:
                    async for message in messages:
                        if message.name != "change":
                            continue
                        since = message.id
                        self._seen_indexes.add(since)
                        if since not in self._own_indexes:
                            changed()
            except TooOld as error:
                since = error.newest
            except RaftregError as error:
                self._watch.fail(error)
            self.invalidate()
            changed()
            await asyncio.sleep(next(delays))

    async def create(self, lock: Lock) -> None:
        """Create the node, unless another program has just done so."""
        node = {"Node": self._scope.node, "Meta": self._scope.meta, "ModifyIndex": 0}
        await self._transact(lock, [{"Node": {"Verb": "cas", "Node": node}}])
        self.exists = True

    async def write(self, lock: Lock, service: str, writes: Iterable[InstanceWrite]) -> SyncError | None:
        """Try all the writes of one Service, and return the last rejection, if any. Raises SideUnreachable."""
        rejection = None
        for batch in _batches(writes):
            try:
                await self._transact(lock, [operation for write in batch for operation in write.operations])
            except SideUnreachable:
                raise
            except SyncError as error:
                rejection = error
            else:
                self._store(service, batch)
        return rejection

    def _store(self, service: str, writes: Iterable[InstanceWrite]) -> None:
        instances = self.instances.setdefault(service, {})
        for write in writes:
            if write.result is None:
                del instances[write.id]
                self.edited_ids.discard(write.id)
            else:
                instances[write.id] = write.result
        if not instances:
            del self.instances[service]

    async def _transact(self, lock: Lock, operations: list[Json]) -> None:
        # A delayed transaction of a previous writer must not undo the work of its successor. The key's index would
        # not do as a fence, because a restore changes it while the lock is still held.
        fence = {"KV": {"Verb": "check-session", "Key": lock.key, "Session": lock.session}}
        body = json.dumps([fence, *operations]).encode()
        request = RegistryRequest("PUT", "/v1/txn", body=body, accept=(200, 409))
        try:
            reply = await _send(self._requests, request)
        except Refused as error:
            raise SyncError(describe_failure(error)) from error
        except SideUnreachable:
            # The transaction may have been applied.
            self.invalidate()
            raise
        if reply.status == 200:
            self._own_indexes.add(reply.index)
        elif missing := reply.headers.get("X-Raftreg-Missing"):
            raise SyncError(f"The token lacks {missing}.")
        else:
            self.invalidate()
            reason = error_text(reply.body).partition("\n")[0]
            raise SyncError(f"The registry rejected a transaction: {reason}")


def _batches(writes: Iterable[InstanceWrite]) -> Iterator[list[InstanceWrite]]:
    batch: list[InstanceWrite] = []
    count = size = 0
    for write in writes:
        write_size = len(json.dumps(write.operations))
        if batch and (count + len(write.operations) > _OPERATIONS_MAX or size + write_size > _BYTES_MAX):
            yield batch
            batch = []
            count = 0
            size = 0
        batch.append(write)
        count = count + len(write.operations)
        size = size + write_size
    if batch:
        yield batch


class ImportedService:
    """The instances of a service on all nodes except the sync's. `rows` may be used only without an `error`."""

    def __init__(self, requests: Requests, scope: SyncScope, name: str) -> None:
        self._requests = requests
        self._name = name
        parameters = {"filter": f'Node.Node != "{scope.node}"'}
        self._request = RegistryRequest("GET", f"/v1/health/service/{name}", parameters)
        # The sync logs failures itself, together with its other problems.
        self._state = WatchState(f"import of {name}", requests.clock, warn=log.debug, inform=log.debug)
        self.rows: list[Json] | None = None
        self.cluster_id = ""

    @property
    def error(self) -> Exception | str | None:
        # A blocking query that began before a token rotation fails once. That is no error until its retry fails.
        return None if self._state.health().ok else self._state.failure

    async def load(self) -> None:
        await self._accept(await _send(self._requests, self._request))

    async def follow(self, changed: Callable[[], None]) -> None:
        """Keep the rows current. Never returns."""
        self._state.on_failure = changed
        async for reply in responses(self._requests, self._request, self._state):
            previous = self.rows, self.error
            await self._accept(reply)
            if (self.rows, self.error) != previous:
                changed()
            await asyncio.sleep(_READ_PAUSE_S)

    async def _accept(self, reply: Reply) -> None:
        try:
            if await _is_filtered(self._requests, reply):
                raise SyncError(
                    f'ACLs hide instances. Use a token with service:read "{self._name}" and read on all nodes.'
                )
            self.rows = reply.json()
        except RaftregError as error:
            self._state.fail(error)
        else:
            self.cluster_id = reply.cluster_id
            self._state.confirm()


async def report_health(requests: Requests, scope: SyncScope, status: str, output: str) -> None:
    """Update the TTL check that all writers of this scope share, and register it if it is missing."""
    instance_id = f"{SYNC_SERVICE}-{scope.node}"
    body = json.dumps({"Status": status, "Output": output}).encode()
    path = f"/v1/agent/check/update/service:{instance_id}"
    if (await _send(requests, RegistryRequest("PUT", path, body=body, accept=(200, 404)))).status == 200:
        return
    # Older nodes store an output only when the status changes, so a failing check begins with another status.
    initial = "warning" if status == "critical" else "passing"
    check = {"CheckID": f"service:{instance_id}", "Name": "Kubernetes sync", "TTL": _TTL, "Status": initial}
    # With the same address, the registrations of all replicas are one instance.
    instance = {"Name": SYNC_SERVICE, "ID": instance_id, "Address": scope.node, "Meta": scope.meta}
    definition = json.dumps(instance | {"Check": check})
    await _send(requests, RegistryRequest("PUT", "/v1/agent/service/register", body=definition.encode()))
    await _send(requests, RegistryRequest("PUT", path, body=body))
