"""Fast path for the most common writes: KV PUTs without parameters or a rule, and catalog registrations.

It needs no coroutine, takes half as long as the handlers, and sends the same responses. A failed write is
passed to its handler with the error, so that error responses are built in one place. Under default deny, only KV writes
take this path, and only if the token is already known to have the permission.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from functools import cache, partial
from typing import Final

from msgspec.structs import replace

from raftreg.access import AclResolver
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.catalog import parse_simple_registration
from raftreg.errors import RaftregError
from raftreg.formats.json_text import json_bytes
from raftreg.http.aiohttp_server import rfc822_formatted_time
from raftreg.http.eager_tasks import Pending
from raftreg.http.head_cache import RawRequest
from raftreg.http.message import NO_QUERY, ClientConnection, Request
from raftreg.http.origins import owned_hosts
from raftreg.registry import Registry
from raftreg.registry.validation import needs_rules
from raftreg.registry.write_timing import WriteTiming
from raftreg.registry.writes import PendingWrite
from raftreg.runtime.metrics import Metrics
from raftreg.state.commands import Command, Failed, KVSet, Outdated, Precondition

Body = bytes | Sequence[bytes]
Fail = Callable[[RawRequest], Body | Pending[Body]]  # passes a request to its regular handler
CounterOf = Callable[[str], Callable[[float], None]]  # by path family; see `Metrics.request_counter`

_KV_PATH: Final = "/v1/kv/"
_REGISTER: Final = "/v1/catalog/register"
# Headers that do not affect a write, and those that carry the token.
_HEADERS: Final = frozenset(
    {"accept", "accept-encoding", "authorization", "connection", "content-length", "content-type", "host"}
    | {"user-agent", "x-consul-token"}
)
_CONTEXT: Final = copy_context()  # for tasks that send a response during shutdown


class DirectWrites:
    """Starts writes on the fast path."""

    def __init__(self, context: ApiContext, metrics: Metrics) -> None:
        self._context = context
        self._counter_of = cache(partial(metrics.request_counter, "PUT", status=200, is_timed=True))
        self._is_allowed_host = owned_hosts(context.allowed_hosts)

    def is_usual(self, headers: Mapping[str, str]) -> bool:
        """Return whether these headers allow the fast path."""
        has_usual_names = all(name.lower() in _HEADERS for name in headers)
        return has_usual_names and self._is_allowed_host(headers.get("Host", ""))

    def begin(
        self, plain: RawRequest, fail: Fail, connection: ClientConnection | None = None
    ) -> Pending[Body] | None:
        """Start a write and return its pending response, or None if the request needs its regular handler.

        `fail` builds the response if the write fails.
        """
        access = self._context.access
        if access is None or access.mode == "allow" or not access.is_settled:
            return None
        target = plain.target
        command: Command | None
        precondition = None
        if target[:7] == _KV_PATH:
            if target == _KV_PATH or "%" in target or "?" in target or "//" in target or "/." in target:
                return None
            family, command = "kv", KVSet(target[7:], plain.body)
            if needs_rules(self._context.registry.state, command):
                return None
            if access.mode == "deny":
                precondition = self._authorize(access, plain, connection)
                if precondition is None:
                    return None
        elif target == _REGISTER and access.mode == "off":
            family, command = "catalog", parse_simple_registration(self._context, plain.body)
        else:
            return None
        if command is None:
            return None
        written = _WriteResponse(plain, family, self._counter_of, fail)
        written.begin(self._context.registry, command, precondition)
        return written

    def _authorize(
        self, access: AclResolver, plain: RawRequest, connection: ClientConnection | None
    ) -> Precondition | None:
        """Return the precondition for writing a key, or None if the handler has to decide."""
        request = Request("PUT", plain.target, plain.target, NO_QUERY, plain.headers, connection=connection)
        secret = request.secret
        guard = access.known(secret)
        if guard is None:
            return None
        self._context.hints.warn_of_plain_token(request)
        return guard.permit_key_write(plain.target[7:])


class _WriteResponse(Pending[Body]):
    """The pending HTTP response of a write. Calls back when the write completes."""

    __slots__ = (
        "_counter_of",
        "_error",
        "_fail",
        "_family",
        "_is_over",
        "_on_end",
        "_plain",
        "_policy",
        "_timing",
        "_write",
    )

    def __init__(self, plain: RawRequest, family: str, counter_of: CounterOf, fail: Fail) -> None:
        self.context = _CONTEXT
        self._plain, self._family, self._counter_of, self._fail = plain, family, counter_of, fail
        self._timing = WriteTiming()
        self._write: PendingWrite | None = None
        self._error: BaseException | None = None
        self._is_over = False
        self._on_end: Callable[[], None] | None = None

    def begin(self, registry: Registry, command: Command, precondition: Precondition | None = None) -> None:
        """Submit the command to the registry. `precondition` is None if ACLs are disabled."""
        self._policy = "allow" if precondition is None else "deny"
        try:
            self._write = registry.begin_write(command, self, self._timing, precondition)
        except RaftregError as error:
            asyncio.get_running_loop().call_soon(self.end, error.with_traceback(None))

    def end(self, error: BaseException | None = None) -> None:
        """Called by the registry when the write completes or fails."""
        self._is_over, self._error = True, error
        if self._on_end is not None:
            self._on_end()

    def when_woken(self, go_on: Callable[[], None] | None) -> bool:
        """Register `go_on` to be called when the write completes."""
        self._on_end = go_on
        return True

    def go_on(self) -> Body | Pending[Body]:
        """Return the encoded response of the completed write."""
        write, self._write, self._on_end = self._write, None, None  # Break the reference cycles.
        error = self._error
        if error is None and write is not None and write.outcome is not None:
            result = write.outcome[1]
            if not isinstance(result, Failed):
                self._counter_of(self._family)(self._timing.seconds)
                body = json_bytes(result.value)
                return (
                    f"HTTP/1.1 200 OK\r\nServer: raftreg\r\nX-Consul-Default-ACL-Policy: {self._policy}\r\n"
                    f"Content-Type: application/json\r\nX-Consul-Index: {result.index}\r\n"
                    f"Server-Timing: {self._timing}\r\nDate: {rfc822_formatted_time()}\r\n"
                    f"Content-Length: {len(body)}\r\n\r\n"
                ).encode() + body
            # If ACLs or rules changed, the handler checks the request again and retries the write.
            error = None if isinstance(result.error(), Outdated) else result.error()
        return self._fail(replace(self._plain, failure=error, is_usual=False))

    def cancel(self) -> None:
        """Drop the response, because the client disconnected. The write is not cancelled."""
        self._on_end = None

    async def result(self) -> Body:
        """Wait for the write and return the encoded response."""
        if not self._is_over:
            over = asyncio.Event()
            self._on_end = over.set
            await over.wait()
        response = self.go_on()
        return await response.result() if isinstance(response, Pending) else response

    def close(self, _: object = None) -> None:
        """Do nothing: there is no coroutine to close."""
