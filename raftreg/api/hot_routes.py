"""Runs key reads, key writes and catalog registrations without a coroutine, at half the cost of their handlers.

Each of these routes is a plain function in `endpoints`. Its handler calls the same function, and adds whatever may wait
or fail: blocking queries, unknown tokens, key rules, retries and error responses. Such requests are passed to it.
"""

from collections.abc import Mapping
from functools import cache, partial
from typing import Final, cast

from msgspec.structs import replace

from raftreg.access import AclResolver
from raftreg.api.context import ApiContext
from raftreg.api.endpoints import catalog, kv
from raftreg.api.moved_records import may_be_redirected
from raftreg.api.request_options import parse_options
from raftreg.api.responses import json_bytes, written_fields
from raftreg.errors import RaftregError
from raftreg.http.connection import EncodedResponse
from raftreg.http.eager_tasks import Deferred
from raftreg.http.head_cache import RawRequest
from raftreg.http.listener import Fallback, Reply, encode_whole
from raftreg.http.message import ClientConnection, Request, escapes_are_valid
from raftreg.http.origins import create_origin_check, owned_hosts
from raftreg.model.acl import ANONYMOUS_SECRET
from raftreg.registry.validation import needs_rules
from raftreg.registry.write_timing import WriteTiming
from raftreg.runtime.audit_log import AuditFile
from raftreg.runtime.metrics import Metrics
from raftreg.state.commands import ACLS_OFF, Command, Failed, Outdated, Precondition
from raftreg.state.queries import KVGet
from raftreg.versions import PRECONDITIONS

_REGISTER: Final = "/v1/catalog/register"
_TARGET_MAX: Final = 1024  # the dispatcher limits and paces longer ones
# The relevant headers and the parameters that need nothing of the dispatcher or the handler.
_HEADERS: Final = {"accept", "accept-encoding", "authorization", "content-length", "host", "x-consul-token"}
_PARAMETERS: Final = {
    "acquire",
    "cas",
    "consistent",
    "dc",
    "flags",
    "pretty",
    "raw",
    "release",
    "stale",
    "token",
}


class HotRoutes:
    """The listener's shortcut. It leaves the requests that `audit` records to their handlers."""

    def __init__(self, context: ApiContext, metrics: Metrics, audit: AuditFile | None = None) -> None:
        self._context = context
        self._registry = context.registry
        self._audit = audit
        self._access = cast("AclResolver", context.access)
        self._freshness = context.registry.freshness
        self._counter = cache(partial(metrics.request_counter, is_timed=True))
        self._now = context.clock.now
        self._cluster_id = context.cluster_id
        self._is_own_host = owned_hosts(context.allowed_hosts)
        self._origin_error = create_origin_check(context.allowed_hosts, context.certificate)

    def is_usual(self, headers: Mapping[str, str]) -> bool:
        """Return whether these headers allow the shortcut on any connection."""
        return _HEADERS.issuperset(headers) and self._is_own_host(headers["host"])

    def begin(
        self, plain: RawRequest, fail: Fallback, connection: ClientConnection | None = None
    ) -> Reply | None:
        """Return the response, or None if the request needs its handler. `fail` passes it there after a wait."""
        target = plain.target
        is_key = target[:7] == "/v1/kv/"
        if (
            not (is_key or target.startswith(_REGISTER))
            or len(target) > _TARGET_MAX
            or not self._access.is_settled
        ):
            return None
        if "//" in target or "/." in target or ("%" in target and not escapes_are_valid(target)):
            return None
        request = plain.parse(connection)
        query = request.query
        if query and not (query <= _PARAMETERS and query.get("dc") in ("", self._context.datacenter)):
            return None
        if not plain.is_usual and (not _HEADERS.issuperset(plain.headers) or self._origin_error(request)):
            return None
        request.rest = request.path[7:] if is_key else ""
        try:
            if plain.key and request.rest and (self._audit is None or not self._audit.has_reads):
                return self._read(plain, request, fail, self._now())
            return (
                self._write(plain, request, fail) if plain.method == "PUT" and self._audit is None else None
            )
        except RaftregError:  # Nothing has happened, and the handler raises the same error.
            return None

    def _permit(self, request: Request, access: str) -> Precondition | None:
        """Return what the permission for the request's key relies on, or None if the handler has to decide."""
        if self._access.mode == "off":
            return ACLS_OFF
        if (secret := request.secret) and secret != ANONYMOUS_SECRET:
            self._context.hints.warn_of_plain_token(request)
        guard = self._access.known(secret, "" if secret else request.peer or "")
        return guard.permit_key(access, request.rest) if guard is not None and request.rest else None

    def _read(
        self, plain: RawRequest, request: Request, fail: Fallback, began: float, is_fresh: bool = False
    ) -> Reply | None:
        access = self._access
        freshness = self._freshness
        if access.mode != "off" and self._permit(request, "read") is None:
            return None
        mode = parse_options(self._context, request).read.mode if request.query else "default"
        if not (is_fresh or freshness.is_fresh(mode)):
            pending: Deferred[EncodedResponse] = Deferred(self._resume_read, plain, request, fail, began)
            freshness.when_fresh(mode, pending.end)
            return pending
        has_leader, contact_ms = freshness.contact(mode) if mode == "stale" else (True, 0)
        result = KVGet(request.rest).run(self._registry.state)
        if (found := kv.read_key(request, result.index, result.value, has_leader, contact_ms)) is None:
            return None
        status, fields, body = found
        self._counter("GET", "kv", status)(self._now() - began)
        return encode_whole(request, access.policy(), status, fields, body, self._cluster_id())

    def _resume_read(
        self, is_fresh: bool, plain: RawRequest, request: Request, fail: Fallback, began: float
    ) -> Reply:
        reply = self._read(plain, request, fail, began, True) if is_fresh else None
        return reply or fail(plain, request.connection)

    def _write(self, plain: RawRequest, request: Request, fail: Fallback) -> Reply | None:
        state = self._registry.state
        if state.level < PRECONDITIONS:
            return None  # Only the handler's read barrier can then show that the ACLs are current.
        precondition = self._permit(request, "write")
        timing = WriteTiming()
        if precondition is None or not (request.rest or request.path == _REGISTER):
            return None
        command: Command
        if request.rest:
            command = kv.parse_write(self._context, request)
            needs_handler = needs_rules(state, command)
        else:
            command, skips_node = catalog.parse_registration(self._context, request)
            needs_handler = skips_node or may_be_redirected(state.catalog, command)
        if needs_handler:
            return None

        def finish(error: object) -> Reply:
            if write.outcome is not None:
                if not isinstance(result := write.outcome[1], Failed):
                    self._counter("PUT", "kv" if request.rest else "catalog", 200)(timing.seconds)
                    fields = f"{written_fields(result)}Server-Timing: {timing}\r\n"
                    body = json_bytes(result.value)
                    return encode_whole(request, self._access.policy(), 200, fields, body, self._cluster_id())
                # If ACLs or rules changed, the handler checks the request again and retries the write.
                error = None if isinstance(result.error(), Outdated) else result.error()
            return fail(replace(plain, failure=error), request.connection)

        pending: Deferred[EncodedResponse] = Deferred(finish)
        try:
            write = self._registry.begin_write(command, pending, timing, precondition)
        except RaftregError as error:
            pending.close()
            return fail(replace(plain, failure=error.with_traceback(None)), request.connection)
        return pending
