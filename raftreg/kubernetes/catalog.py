"""The registry's side: the sync's catalog node, the services that it imports, and its own health check."""

import asyncio
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from raftreg.client.errors import TooOld, Unavailable, Unknown
from raftreg.client.events import changes
from raftreg.client.failover import RegistryRequest, Reply, error_text
from raftreg.client.locks import Lock
from raftreg.client.transport import Requests, follow
from raftreg.errors import RaftregError
from raftreg.kubernetes import plan
from raftreg.kubernetes.plan import InstanceWrite, Json, PodInstance, SideUnreachable, SyncError, SyncScope
from raftreg.model.acl import ANONYMOUS
from raftreg.runtime import SYNC_SERVICE

TIMEOUT_S: Final = 10.0
_OPERATIONS_MAX: Final = 127  # in a transaction, besides the check of the lock
_BYTES_MAX: Final = 128 * 1024
_TTL: Final = "30s"  # outlasts a change of the writer
_READ_PAUSE_S: Final = 0.1  # between the blocking queries for one service


async def _send(requests: Requests, request: RegistryRequest) -> Reply:
    try:
        return await requests.send(request, TIMEOUT_S)
    except (Unavailable, Unknown) as error:
        is_untrusted = error.tries and all("no TLS connection" in one.why for one in error.tries)
        raise (SyncError if is_untrusted else SideUnreachable)(str(error)) from None


async def _is_filtered(requests: Requests, reply: Reply) -> bool:
    """Return whether ACLs may have hidden results. Nodes do not reveal that to the anonymous token."""
    if (is_marked := "X-Consul-Results-Filtered-By-ACLs" in reply.headers) or requests.has_token:
        return is_marked
    own = await _send(requests, RegistryRequest("GET", "/v1/acl/token/self", accept=(200, 401)))
    if own.status == 401 or (token := own.json())["AccessorID"] != ANONYMOUS:
        return False
    has_rules = token.get("Policies") or token.get("Roles")
    return bool(has_rules) or own.headers.get("X-Consul-Default-ACL-Policy") == "deny"


class CatalogNode:
    """The sync's node. It is listed once, updated by the sync's writes, and listed again after those of others."""

    def __init__(self, requests: Requests, scope: SyncScope) -> None:
        self._requests, self._scope = requests, scope
        self._own_indexes: set[int] = set()
        self._seen_indexes: set[int] = set()
        self._is_loaded = False
        self.exists = False
        self.is_filtered = False
        self.error = ""
        # By the name of the Kubernetes Service, then by ID.
        self.instances: dict[str, dict[str, PodInstance]] = {}
        self.foreign_ids: set[str] = set()

    async def refresh(self) -> None:
        """List the node if it may have changed. Raises SyncError if it is hidden or belongs to another program."""
        seen, self._seen_indexes = self._seen_indexes, set()
        is_changed = not seen <= self._own_indexes
        # The changes of one command may arrive in two batches, so its index is retained.
        newest = max(seen, default=0)
        self._own_indexes = {index for index in self._own_indexes if index >= newest}
        if is_changed or not self._is_loaded:
            self._is_loaded = True
            try:
                await self._load()
            except BaseException:
                self.invalidate()
                raise

    def invalidate(self) -> None:
        self._is_loaded = False

    async def _load(self) -> None:
        name, marks = self._scope.node, self._scope.meta.items()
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
        self.exists, self.is_filtered = node is not None, await _is_filtered(self._requests, checks)
        statuses = {check["CheckID"]: check["Status"] for check in checks.json()}
        self.instances, self.foreign_ids = defaultdict(dict), set()
        for row in listing.get("Services") or ():
            meta = row["Meta"] or {}
            if marks <= meta.items() and plan.SERVICE_META in meta:
                self.instances[meta[plan.SERVICE_META]][row["ID"]] = plan.registered_instance(row, statuses)
            else:
                self.foreign_ids.add(row["ID"])

    async def follow(self, since: int, changed: Callable[[], None]) -> None:
        """Notice every change of the node after the index `since`. Never returns."""
        delays = plan.retry_delays()
        filters = {"node": self._scope.node, "kind": ["node", "service", "check"]}
        while True:
            try:
                async for change in changes(self._requests, since, filters):
                    since = change.index
                    self._seen_indexes.add(since)
                    if since not in self._own_indexes:
                        changed()
            except TooOld as error:
                since = error.newest
            except RaftregError as error:
                self.error = f"Cannot watch the catalog node: {error}"
            self.invalidate()
            changed()
            await asyncio.sleep(next(delays))
            self.error = ""

    async def create(self, lock: Lock) -> None:
        """Create the node, unless another program has just done so."""
        node = {"Node": self._scope.node, "Meta": self._scope.meta, "ModifyIndex": 0}
        await self._transact(lock, [{"Node": {"Verb": "cas", "Node": node}}])
        self.exists = True

    async def write(self, lock: Lock, service: str, writes: Iterable[InstanceWrite]) -> None:
        """Carry out the writes of one Service in order. Raises SyncError at the first rejected transaction."""
        for batch in _batches(writes):
            await self._transact(lock, [operation for write in batch for operation in write.operations])
            instances = self.instances.setdefault(service, {})
            for write in batch:
                if write.result is None:
                    del instances[write.id]
                else:
                    instances[write.id] = write.result
            if not instances:
                del self.instances[service]

    async def _transact(self, lock: Lock, operations: list[Json]) -> None:
        # A delayed transaction of a previous writer must not undo the work of its successor.
        fence = {"KV": {"Verb": "check-index", "Key": lock.key, "Index": lock.token}}
        body = json.dumps([fence, *operations]).encode()
        try:
            reply = await _send(
                self._requests, RegistryRequest("PUT", "/v1/txn", body=body, accept=(200, 409))
            )
        except RaftregError:
            self.invalidate()
            raise
        if reply.status == 200:
            self._own_indexes.add(reply.index)
        elif missing := reply.headers.get("X-Raftreg-Missing"):
            raise SyncError(f"The token lacks {missing}.")
        else:
            self.invalidate()
            raise SyncError(f"The registry rejected a transaction: {error_text(reply.body).splitlines()[0]}")


def _batches(writes: Iterable[InstanceWrite]) -> Iterator[list[InstanceWrite]]:
    batch: list[InstanceWrite] = []
    count = size = 0
    for write in writes:
        write_size = len(json.dumps(write.operations))
        if batch and (count + len(write.operations) > _OPERATIONS_MAX or size + write_size > _BYTES_MAX):
            yield batch
            batch, count, size = [], 0, 0
        batch.append(write)
        count, size = count + len(write.operations), size + write_size
    if batch:
        yield batch


class ImportedService:
    """The instances of a service on all nodes except the sync's. `rows` is None unless they are complete."""

    def __init__(self, requests: Requests, scope: SyncScope, name: str) -> None:
        self._requests, self._name = requests, name
        parameters = {"filter": f'Node.Node != "{scope.node}"'}
        self._request = RegistryRequest("GET", f"/v1/health/service/{name}", parameters)
        self.rows: list[Json] | None = None
        self.error = ""

    async def load(self) -> None:
        await self._accept(await _send(self._requests, self._request))

    async def follow(self, changed: Callable[[], None]) -> None:
        """Keep the rows current. Never returns."""

        def rejected(error: RaftregError) -> None:
            self.rows, self.error = None, str(error)
            changed()

        async for reply in follow(self._requests, self._request, rejected):
            previous = self.rows, self.error
            try:
                await self._accept(reply)
            except RaftregError as error:
                rejected(error)
            if (self.rows, self.error) != previous:
                changed()
            await asyncio.sleep(_READ_PAUSE_S)

    async def _accept(self, reply: Reply) -> None:
        if await _is_filtered(self._requests, reply):
            self.rows = None
            self.error = (
                f'ACLs hide instances. Use a token with service:read "{self._name}" and read on all nodes.'
            )
        else:
            self.rows, self.error = reply.json(), ""


async def report_health(requests: Requests, scope: SyncScope, status: str, output: str) -> None:
    """Update the TTL check that all writers of this scope share, and register it if it is missing."""
    instance_id = f"{SYNC_SERVICE}-{scope.node}"
    body = json.dumps({"Status": status, "Output": output}).encode()
    path = f"/v1/agent/check/update/service:{instance_id}"
    if (await _send(requests, RegistryRequest("PUT", path, body=body, accept=(200, 404)))).status == 200:
        return
    check = {"CheckID": f"service:{instance_id}", "Name": "Kubernetes sync", "TTL": _TTL, "Status": status}
    # With the same address, the registrations of all replicas are one instance.
    instance = {"Name": SYNC_SERVICE, "ID": instance_id, "Address": scope.node, "Meta": scope.meta}
    definition = json.dumps(instance | {"Check": check})
    await _send(requests, RegistryRequest("PUT", "/v1/agent/service/register", body=definition.encode()))
    await _send(requests, RegistryRequest("PUT", path, body=body))
