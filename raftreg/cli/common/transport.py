"""The HTTP client of the command line: the client library's failover, plus user-facing error messages."""

import http.client
import json
import socket
import ssl
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, TypeVar

from raftreg.cli.common import output
from raftreg.client.environment import masked, parse_node
from raftreg.client.failover import (
    HEDGE_S,
    KnownNode,
    KnownNodes,
    NodeFailure,
    RegistryRequest,
    Reply,
    Sender,
    error_text,
    find_failure,
    resolve_all,
    set_reset_on_close,
)
from raftreg.clock import SystemClock
from raftreg.errors import RaftregError
from raftreg.formats.addresses import Address, HttpsAddress, request_target
from raftreg.tls.client import ClientTls, client_tls, rejects_client, why_refused

T = TypeVar("T")

# --- Hints for requests that ACLs deny or filter

_TOKEN_HINT: Final = "set RAFTREG_HTTP_TOKEN, or use --token-file FILE"
_BOOTSTRAP: Final = "run `raftreg acl bootstrap` first"
_EMPTY: Final = (b"[]", b"{}", b"null", b"")


def advice(status: int, text: str, headers: Mapping[str, str], *, has_token: bool) -> str:
    """Return a hint for an ACL or TLS error, or "" for any other error."""
    if text == "ACL support disabled":
        return _BOOTSTRAP
    if text.startswith("Client sent an HTTP request to an HTTPS server"):
        return "write https:// before the address"
    if status != 403:
        return ""
    if text.endswith("ACL not found"):
        return "the token is unknown or has expired"
    permission = headers.get("x-raftreg-missing")
    if has_token:
        return f"the token lacks {permission}" if permission else ""
    problem = f"this requires {permission}, but no token was sent" if permission else "no token was sent"
    return f"{problem}: {_TOKEN_HINT}"


def hidden(body: bytes, headers: Mapping[str, str], *, has_token: bool) -> str:
    """Return a warning if ACLs may have filtered the response, else ""."""
    if "x-consul-results-filtered-by-acls" in headers:
        return "some results are hidden because the token lacks permission to read them"
    denies_by_default = headers.get("x-consul-default-acl-policy") == "deny"
    if denies_by_default and not has_token and body.strip() in _EMPTY:
        return f"ACLs are enabled, so a token is needed to see results: {_TOKEN_HINT}"
    return ""


# --- A hard timeout for blocking calls that must not delay startup or shutdown


def call_with_timeout(seconds: float, call: Callable[[], T]) -> T | None:
    """Run `call` in a daemon thread and return its result, or None on timeout. The thread is not cancelled."""
    found: list[T] = []
    thread = threading.Thread(target=lambda: found.append(call()), daemon=True)
    thread.start()
    thread.join(seconds)
    return found[0] if found else None


# --- The transport: http.client, with one thread per attempt
#
# Failover comes from `raftreg.client`. Its aiohttp transport is not used, because importing aiohttp takes longer than
# most commands.

NEXT_S: Final = 1.0  # connect timeout if there are other nodes to try
_NEXT_TLS_S: Final = 4.0  # the same with a TLS handshake, for which a busy node needs time
_RESOLVE_S: Final = 10.0  # how long the addresses of a name are cached
TokenSource = Callable[[], str]  # returns the token for the next request, or "" without one


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Per-node timeouts. The default response timeout exceeds the 10 s for which a node retries a write."""

    connect_s: float = 5.0  # capped with several nodes
    answer_s: float = 30.0
    tells: bool = True  # whether to warn after WAITING_S if there is no leader


class CommandAttempt:
    """A request to one node, running in a daemon thread."""

    def __init__(
        self, exchange: Callable[[], Reply | NodeFailure], some_is_done: threading.Condition
    ) -> None:
        self._exchange = exchange
        self._attempt_finished = some_is_done
        self._result: Reply | NodeFailure | None = None
        self._error: BaseException | None = None
        threading.Thread(target=self._run, daemon=True).start()

    @property
    def is_done(self) -> bool:
        return self._result is not None or self._error is not None

    def result(self) -> Reply | NodeFailure:
        """Return the reply or failure, or re-raise the thread's exception."""
        if self._result is None:
            raise self._error or RuntimeError("the attempt is in progress")
        return self._result

    def cancel(self) -> bool:
        """Return False: a blocking request cannot be cancelled."""
        return False

    def _run(self) -> None:
        try:
            self._result = self._exchange()
        except BaseException as error:
            self._error = error
        with self._attempt_finished:
            self._attempt_finished.notify_all()


class NodesFailed(Exception):
    """No node responded. The reasons are in the request's `tries`."""


class CommandRequests(Sender[CommandAttempt]):
    """Sends a command's requests, trying each node once. `ask` blocks until one responds."""

    def __init__(
        self,
        addresses: Collection[Address],
        patience: Timeouts,
        token: TokenSource,
        tls: Callable[[], ClientTls],
        explained: Callable[[Exception, Address], str],
    ) -> None:
        """`explained` formats the user-facing message for a connection error."""
        self._by_url = {address.url: address for address in addresses}
        clock = SystemClock()
        super().__init__(KnownNodes(list(self._by_url), clock, in_given_order=True), clock, token)
        self._attempt_finished = threading.Condition()
        self._timeouts = patience
        self._tls = tls
        self._explain_error = explained
        self._configured_nodes = self.nodes.in_order()
        self._resolved_at = float("-inf")

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The configured addresses, in the order in which requests try them."""
        return tuple(dict.fromkeys(map(self._configured_address, self.nodes.in_order())))

    def address_of(self, url: str) -> Address:
        return self._by_url.get(url) or parse_node(url)

    def _configured_address(self, node: KnownNode) -> Address:
        scheme = node.url.partition("://")[0]
        return self._by_url[f"{scheme}://{node.name}" if node.name else node.url]

    def _resolve_names(self) -> None:
        """Add each address of a name as a node, because a connection stays with the first one that accepts it."""
        if self.clock.now() - self._resolved_at < _RESOLVE_S:
            return
        self._resolved_at = self.clock.now()

        def resolve(node: KnownNode) -> None:
            # A request to the name itself reports the error.
            with suppress(OSError, UnicodeError):
                self.nodes.expand(node, resolve_all(self._by_url[node.url]))

        for node in self._configured_nodes:
            call_with_timeout(NEXT_S / len(self._configured_nodes), partial(resolve, node))

    def send_to_preferred(self, request: RegistryRequest) -> Reply | None:
        """Send a read to the preferred node alone. If it fails, return None and prefer another node."""
        node = self.nodes.in_order()[0]
        result = self._prepare(node, request, request.headers)()
        if isinstance(result, NodeFailure):
            self.nodes.failed(node)
            return None
        return result

    def ask(self, asked: RegistryRequest) -> Reply:
        """Return the first response, whatever its status. Raises NodesFailed if there is none."""
        self._resolve_names()
        sending = self.send(asked, float("inf"), _hedge_s(asked), once=True)
        try:
            sending.send(None)
        except StopIteration as end:
            reply: Reply = end.value
            return reply
        raise RuntimeError("the transport of commands blocks, so nothing is left to wait for")

    def credentials(self) -> dict[str, str]:
        """Return the header with the token, if there is one."""
        return self._credentials()

    def tls_for(self, address: Address) -> ClientTls | None:
        """Return the TLS settings for an address, or None for HTTP. Only the main thread has the click context."""
        return self._tls() if isinstance(address, HttpsAddress) else None

    def exchange(
        self, address: Address, tls: ClientTls | None, asked: RegistryRequest, headers: Mapping[str, str]
    ) -> Reply | NodeFailure:
        """Send the request to one node and wait for the response."""
        is_sent = False
        try:
            with self.connected(address, tls) as connection:
                if asked.method != "GET":
                    # This comes first, because the command may exit while a hedged attempt still waits.
                    set_reset_on_close(connection.sock)
                is_sent = True
                target = request_target(asked.path, asked.parameters)
                connection.request(asked.method, target, body=asked.body, headers=dict(headers))
                reply = received(connection.getresponse(), address)
                if asked.method != "GET" and connection.sock is not None:
                    with suppress(OSError):  # The node may have reset the connection after its response.
                        set_reset_on_close(connection.sock, enabled=False)
        except (OSError, http.client.HTTPException) as error:
            return NodeFailure(
                self._explain_error(error, address), is_definite=not is_sent or rejects_client(error)
            )
        if failure := find_failure(reply, asked):
            return replace(failure, why=f"{address.url} {failure.why}")
        if _is_too_old(reply, asked):
            return NodeFailure(f"{address.url} runs an older release", is_definite=True, reply=reply)
        return reply

    @contextmanager
    def connected(self, address: Address, tls: ClientTls | None) -> Iterator[http.client.HTTPConnection]:
        """Open a connection to a node, and close it on exit."""
        connect_s = self._timeouts.connect_s
        has_others = self.nodes.count > 1
        if has_others:
            connect_s = min(connect_s, NEXT_S if tls is None else _NEXT_TLS_S)
        connection = http.client.HTTPConnection(*address, timeout=connect_s)
        if tls is not None:
            connection = _TlsConnection(address, connect_s, tls)
        try:
            if has_others:
                _connect_within(connect_s, connection)
            else:
                connection.connect()
            connection.sock.settimeout(self._timeouts.answer_s)
            yield connection
        finally:
            connection.close()

    def _begin(self, node: KnownNode, request: RegistryRequest, headers: Mapping[str, str]) -> CommandAttempt:
        return CommandAttempt(self._prepare(node, request, headers), self._attempt_finished)

    def _prepare(
        self, node: KnownNode, request: RegistryRequest, headers: Mapping[str, str]
    ) -> Callable[[], Reply | NodeFailure]:
        """Read the credentials, and return a function that sends the request to the node."""
        address = self.address_of(node.url)
        tls = self.tls_for(address)
        all_headers = {**headers, **self._credentials()}
        if node.name is not None:
            all_headers["Host"] = str(node.name)
            if tls is not None:
                tls = replace(tls, server_name=tls.server_name or node.name.host)
        return partial(self.exchange, address, tls, request, all_headers)

    async def _wait(self, attempts: Collection[CommandAttempt], seconds: float) -> Collection[CommandAttempt]:
        def done() -> list[CommandAttempt]:
            return [attempt for attempt in attempts if attempt.is_done]

        with self._attempt_finished:
            return self._attempt_finished.wait_for(done, min(seconds, threading.TIMEOUT_MAX))

    async def _pause(self, seconds: float) -> None:
        threading.Event().wait(seconds)

    def _timeout_error(self, request: RegistryRequest, timeout_s: float) -> Exception:
        return NodesFailed()

    def _accepted(self, reply: Reply, request: RegistryRequest) -> Reply:
        """Accept any status, because commands format their own errors."""
        return reply


def _is_too_old(reply: Reply, request: RegistryRequest) -> bool:
    """Return whether the node lacks the route or an option of the request, so that a newer one may serve it."""
    if not request.path.startswith("/v1/raftreg/"):
        return False
    if reply.status == 400:
        # The second text is how 0.2.0 rejects an age, such as 90m.
        return b"json: unknown field" in reply.body or b"give an index, or a time" in reply.body
    if reply.status != 404 or reply.body:
        return False
    # 0.2.0 takes a prefix for a key that has no history.
    if request.path.startswith("/v1/raftreg/kv/history/") and request.parameters.get("recurse"):
        return True
    # The 404 for a missing object has a message or an index.
    return "x-consul-index" not in reply.headers


def _hedge_s(request: RegistryRequest) -> float:
    """Return the delay before the request is hedged to the next node, or infinity for never.

    Not hedged: /v1/agent reads (node-specific), blocking queries, snapshots, and writes other than keys and session
    renewals.
    """
    is_read = request.method == "GET" and not request.path.startswith(("/v1/agent/", "/v1/snapshot"))
    can_hedge = is_read or request.path.startswith(("/v1/kv/", "/v1/session/renew/"))
    return HEDGE_S if can_hedge and not request.parameters.get("index") else float("inf")


def explain(error: Exception, address: Address, *, is_default: bool) -> str:
    """Return a user-facing message, with a hint, for a connection error.

    `is_default` means that no address was configured, so the hint suggests starting a node.
    """
    where = address.url
    if isinstance(error, socket.gaierror):
        return f"cannot reach {where}: unknown host ({error.strerror})"
    if isinstance(error, ConnectionRefusedError):
        if is_default:
            return f"cannot reach {where}: is a node running? Start one with `raftreg dev`."
        return f"cannot reach {where}: connection refused; check the address, or start that node"
    if isinstance(error, TimeoutError):
        return f"timed out waiting for {where}; try another node"
    if isinstance(error, ssl.SSLError):
        return f"TLS connection to {where} failed. {why_refused(error)}"
    if isinstance(address, HttpsAddress) and isinstance(error, ConnectionError):
        return f"{where} closed the connection; check whether it requires a valid client certificate"
    return (
        f"no valid response from {where}: {str(error) or 'connection closed'}; check that it is an HTTP port"
    )


class _Headers(Mapping[str, str]):
    """Response headers. Their names are listed in lowercase, and found in any case."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self._values = {name.lower(): value for name, value in response.getheaders()}

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower()]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def received(response: http.client.HTTPResponse, address: Address) -> Reply:
    """Read the whole response, with header names in lowercase."""
    return Reply(response.status, _Headers(response), response.read(), address.url)


class _TlsConnection(http.client.HTTPConnection):
    """An HTTPS connection whose TLS server name can differ from the host, which HTTPSConnection does not allow."""

    default_port = http.client.HTTPS_PORT

    def __init__(self, address: Address, timeout_s: float, tls: ClientTls) -> None:
        super().__init__(*address, timeout=timeout_s)
        self._tls = tls

    def connect(self) -> None:
        super().connect()
        self.sock = self._tls.context.wrap_socket(
            self.sock, server_hostname=self._tls.server_name or self.host
        )


def _connect_within(seconds: float, connection: http.client.HTTPConnection) -> None:
    """Connect, or raise TimeoutError. Unlike a socket timeout, the limit includes DNS resolution.

    Resolving the name of a stopped container can take 10 s to fail.
    """

    def connect() -> tuple[Exception | None]:
        try:
            connection.connect()
        except Exception as error:
            return (error,)
        return (None,)

    ended = call_with_timeout(seconds, connect)
    if ended is None:
        raise TimeoutError
    if ended[0] is not None:
        raise ended[0]


WAITING_S = 1.0  # before reporting that there is no leader
_ERROR_LINES_MAX = 5
_OUTDATED_S: Final = 5  # the age at which a copy of another datacenter is reported
NO_LEADER = b"No cluster leader"  # response body when no leader is elected in time
_UNKNOWN: Final = b"outcome unknown"  # the leader failed during a write


class CommandFailed(RaftregError):
    """The command failed; the message is one line for the user."""


class Unreachable(CommandFailed):
    """No node responded."""


class NotServing(CommandFailed):
    """The nodes that responded have no leader or are overloaded, which may pass by itself."""


class Forbidden(CommandFailed):
    """The token lacks a permission, so retrying will not help."""


@dataclass(frozen=True, slots=True)
class CommandResponse:
    """An HTTP response from a node. Header names are lowercase."""

    status: int
    body: bytes
    headers: Mapping[str, str] = field(default_factory=dict)

    @property
    def index(self) -> int:
        """The X-Consul-Index for the next blocking query. Raises CommandFailed if the header is missing."""
        if "x-consul-index" not in self.headers:
            raise CommandFailed("the response has no X-Consul-Index header, so it cannot be watched")
        return int(self.headers["x-consul-index"])

    def json(self) -> object:
        """Parse the body as JSON. Raises CommandFailed if it is invalid."""
        try:
            return json.loads(self.body)
        except ValueError:
            raise CommandFailed(f"the response is not valid JSON: {self._start()}") from None

    def table(self, *names: str) -> dict[str, Any]:
        """Return the body as a JSON object with at least the keys `names`, or raise CommandFailed."""
        table = self.json()
        if not isinstance(table, dict) or not table.keys() >= set(names):
            raise self._not_raftreg_error()
        return table

    def rows(self) -> list[dict[str, Any]]:
        """Return the body as a JSON array of objects, or raise CommandFailed."""
        rows = self.json()
        if not isinstance(rows, list) or not all(isinstance(row, dict) for row in rows):
            raise self._not_raftreg_error()
        return rows

    def texts(self) -> list[str]:
        """Return the body as a JSON array of strings, or raise CommandFailed."""
        texts = self.json()
        if not isinstance(texts, list) or not all(isinstance(text, str) for text in texts):
            raise self._not_raftreg_error()
        return texts

    def _not_raftreg_error(self) -> CommandFailed:
        return CommandFailed(f"the response is not from a raftreg node: {self._start()}")

    def _start(self) -> str:
        """Return a redacted excerpt of the body for an error message."""
        return repr(masked(self.body.decode("utf-8", "replace"))[:80])


class CommandClient:
    """A blocking HTTP client that prefers the last node that responded, and fails over to the others."""

    def __init__(
        self,
        *addresses: Address,
        is_default: bool = False,
        patience: Timeouts | None = None,
        token: TokenSource = str,
        tls: Callable[[], ClientTls] = client_tls,
        datacenter: str = "",
    ) -> None:
        """`is_default` means that no address was configured, so errors suggest starting a node.

        `tls` is called before each HTTPS request. `datacenter` is sent as `?dc` with each `call`.
        """
        self.datacenter = datacenter
        self._timeouts = patience or Timeouts()
        self._token = token
        self._tls = tls
        self._has_warned = self._is_outdated = False
        self._left_out = ""  # the datacenters that the previous lookup in all of them lacked
        self._has_reported_wait = False  # since the last response of a node with a leader
        self._addresses = addresses
        self._is_default = is_default
        self._requests = CommandRequests(
            addresses, self._timeouts, token, tls, partial(explain, is_default=is_default)
        )

    @property
    def address(self) -> Address:
        """The node that the next request tries first."""
        return self.addresses[0]

    @property
    def addresses(self) -> tuple[Address, ...]:
        """All nodes, in the order in which requests try them."""
        return self._requests.addresses

    def beside(self, address: Address) -> "CommandClient":
        """Return a client for another node, with the same token. It does not warn if that node has no leader."""
        timeouts = replace(self._timeouts, tells=False)
        return CommandClient(address, patience=timeouts, token=self._token, tls=self._tls)

    def stop_reporting_elections(self) -> None:
        """Do not warn about a missing leader any more, because the command reports outages itself."""
        self._timeouts = replace(self._timeouts, tells=False)

    def without_token(self) -> "Client":
        """Return a client for the same nodes that sends no token."""
        return self._with_token(str)

    def with_default_token(self, secret: str) -> "Client":
        """Return a client for the same nodes that sends `secret` if the command has no token."""
        return self._with_token(lambda: self._token() or secret) if secret else self

    def _with_token(self, token: TokenSource) -> "Client":
        return Client(
            *self.addresses,
            is_default=self._is_default,
            patience=self._timeouts,
            token=token,
            tls=self._tls,
            datacenter=self.datacenter,
        )

    def call(
        self,
        method: str,
        path: str,
        parameters: Mapping[str, object] | None = None,
        body: bytes = b"",
        *,
        accept: tuple[int, ...] = (200,),
        headers: Mapping[str, str] | None = None,
        warns: bool = True,
    ) -> CommandResponse:
        """Send one request. Raises CommandFailed if no node responds or the status is not in `accept`.

        Parameters that are None or False are omitted, and those that are True are sent without a value.
        `warns` prints a warning if the result is filtered or outdated.
        """
        if self.datacenter:
            parameters = {**(parameters or {}), "dc": self.datacenter}
        reply = self._attempt(
            RegistryRequest(method, path, parameters or {}, body, accept, headers=headers or {})
        )
        response = _command_response(reply)
        if response.status == 301:
            raise CommandFailed(
                f"invalid path {path}: a name must not start with / or contain //, /./ or /../"
            )
        # With ACLs enabled, release 0.1.0 returns 500 instead of 404 for an unknown service or check.
        if response.status == 500 and response.body.startswith((b"Unknown service ", b"Unknown check ")):
            response = replace(response, status=404)
        if response.status not in accept:
            raise self._refusal(response, self._requests.address_of(reply.node))
        if warns and method == "GET" and response.status in (200, 404):
            self._warn_if_filtered(response)
            if self.datacenter and path.startswith(("/v1/catalog/", "/v1/health/")):
                self._warn_if_outdated(response)
                self._warn_if_incomplete(response)
        return response

    def get(self, path: str, parameters: Mapping[str, object] | None = None) -> CommandResponse:
        return self.call("GET", path, parameters)

    def wait_for_change(self, path: str, index: int, wait: str) -> CommandResponse | None:
        """Run a blocking query at the preferred node alone. Return None unless it succeeds.

        With failover, each silent node would take the whole timeout, and an outage would be noticed late.
        """
        parameters = {"index": index, "wait": wait, "dc": self.datacenter or None}
        reply = self._requests.send_to_preferred(RegistryRequest("GET", path, parameters))
        return _command_response(reply) if reply is not None and reply.status == 200 else None

    def put(
        self,
        path: str,
        document: object,
        parameters: Mapping[str, object] | None = None,
        *,
        accept: tuple[int, ...] = (200,),
        headers: Mapping[str, str] | None = None,
    ) -> CommandResponse:
        """Send a PUT request with a JSON body."""
        return self.call(
            "PUT", path, parameters, json.dumps(document).encode(), accept=accept, headers=headers
        )

    def post(
        self,
        path: str,
        document: object,
        *,
        accept: tuple[int, ...] = (200,),
        headers: Mapping[str, str] | None = None,
    ) -> CommandResponse:
        """Send a POST request with a JSON body."""
        return self.call("POST", path, None, json.dumps(document).encode(), accept=accept, headers=headers)

    def lines(
        self, path: str, parameters: Mapping[str, object], silent_s: float | None = None
    ) -> Iterator[bytes]:
        """Yield the lines of a streaming response as they arrive.

        Raises Unreachable when the node closes the stream or sends nothing for `silent_s` seconds.
        """
        self.get("/v1/status/leader")  # selects a reachable node
        address = self.address
        try:
            with self._requests.connected(address, self._requests.tls_for(address)) as connection:
                connection.sock.settimeout(silent_s)
                connection.request(
                    "GET", request_target(path, parameters), headers=self._requests.credentials()
                )
                response = connection.getresponse()
                if response.status != 200:
                    raise self._refusal(_command_response(received(response, address)), address)
                while line := response.readline():
                    yield line
        except (OSError, http.client.HTTPException) as error:
            raise Unreachable(explain(error, address, is_default=self._is_default)) from None
        raise Unreachable(f"{address} closed the stream, probably because it is shutting down")

    def _attempt(self, request: RegistryRequest) -> Reply:
        """Send a request with failover. A "no leader" response is returned only if no other node does better."""
        can_be_stale = "stale" in request.parameters and not request.parameters["stale"]
        try:
            with self._warning_if_slow(self.address, can_be_stale):
                reply = self._requests.ask(request)
        except NodesFailed:
            if request.last_choice is not None:
                return request.last_choice
            why = next(iter(request.tries.values())).why
            if len(self._addresses) == 1:
                raise Unreachable(why) from None
            raise Unreachable(f"none of {', '.join(map(str, self._addresses))} responds; {why}") from None
        if reply.status < 500:
            self._has_reported_wait = False
        return reply

    def hidden(self, answer: CommandResponse) -> str:
        """Return a warning if ACLs may have filtered the response, else ""."""
        body = b"" if answer.status == 404 else answer.body
        return hidden(body, answer.headers, has_token=bool(self._token()))

    def not_found(self, text: str, hint: str = "") -> CommandFailed:
        """Return the error for a missing object. After a warning about ACLs, the object may exist."""
        if self._has_warned:
            return CommandFailed(f"{text}, or no permission to read it")
        return CommandFailed(f"{text}; {hint}" if hint else text)

    def failure(self, response: CommandResponse) -> CommandFailed:
        """Return the error that `call` would have raised for the last response, had its status not been accepted."""
        return self._refusal(response, self.address)

    def _warn_if_outdated(self, response: CommandResponse) -> None:
        """Warn once per outage that a lookup was served from the last copy of another datacenter."""
        age_ms = response.headers.get("x-consul-lastcontact", "")
        age_s = int(age_ms) // 1000 if age_ms.isdecimal() else 0
        is_down = response.headers.get("x-consul-knownleader") == "false" and age_ms != "0"
        if (is_down or age_s >= _OUTDATED_S) and not self._is_outdated:
            output.warn(
                f"the result comes from a copy of {self.datacenter} that is {age_s} s old; `raftreg status` shows why"
            )
        self._is_outdated = is_down or age_s >= _OUTDATED_S

    def _warn_if_incomplete(self, response: CommandResponse) -> None:
        """Warn once per outage that a lookup in all datacenters lacks some of them."""
        left_out = response.headers.get("x-raftreg-left-out", "")
        if left_out and left_out != self._left_out:
            output.warn(
                f"the result leaves out {left_out}, from which the node gets no updates; `raftreg status` shows why"
            )
        self._left_out = left_out

    def _warn_if_filtered(self, response: CommandResponse) -> None:
        """Warn once if ACLs filtered a response, because an empty list looks like an empty registry."""
        warning = self.hidden(response)
        if warning and not self._has_warned:
            self._has_warned = True
            output.warn(f"{warning}")

    def _refusal(self, response: CommandResponse, address: Address) -> CommandFailed:
        text = error_text(response.body).splitlines()
        hint = "`raftreg status` shows why" if text[:1] == [NO_LEADER.decode()] else ""
        if text[:1] == ["No path to datacenter"]:
            hint = "raftreg status lists the linked datacenters"
        hint = response.headers.get("x-raftreg-hint", hint)
        first_line = text[0] if text else ""
        hint = advice(response.status, first_line, response.headers, has_token=bool(self._token())) or hint
        if "x-raftreg-missing" in response.headers and not self._token() and self._awaits_bootstrap(address):
            hint = f"no token exists yet: {_BOOTSTRAP}"
        reason = " ".join(map(str.strip, text[:_ERROR_LINES_MAX])) or "empty response"
        summary = f"{address} returned {response.status}: {reason}"
        kind = CommandFailed
        if response.status == 403:
            kind = Forbidden
        elif (
            response.status in (429, 502, 503, 504) or NO_LEADER in response.body or _UNKNOWN in response.body
        ):
            kind = NotServing
        return kind(f"{summary.removesuffix('.')}; {hint}" if hint else summary)

    def _awaits_bootstrap(self, address: Address) -> bool:
        """Return whether the cluster enforces ACLs but has not issued its first token."""
        request = RegistryRequest("GET", "/v1/raftreg/acl")
        reply = self._requests.exchange(address, self._requests.tls_for(address), request, {})
        return isinstance(reply, Reply) and b'"Bootstrapped":false' in reply.body

    @contextmanager
    def _warning_if_slow(self, address: Address, can_be_stale: bool) -> Iterator[None]:
        """If the request is slow because there is no leader, warn the user and suggest --stale."""
        if not self._timeouts.tells:
            yield
            return
        tls = self._requests.tls_for(address)
        timer = threading.Timer(WAITING_S, self._warn_if_leaderless, (address, tls, can_be_stale))
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def _warn_if_leaderless(self, address: Address, tls: ClientTls | None, can_be_stale: bool) -> None:
        leader = self._requests.exchange(address, tls, RegistryRequest("GET", "/v1/status/leader"), {})
        if isinstance(leader, Reply) and leader.body.strip() == b'""' and not self._has_reported_wait:
            self._has_reported_wait = True
            hint = "; --stale reads this node's local state without waiting" if can_be_stale else ""
            output.warn(f"{address} has no leader: waiting for an election{hint}")


Client = CommandClient  # short alias; the public client is `raftreg.client.Client`


def _command_response(reply: Reply) -> CommandResponse:
    return CommandResponse(reply.status, reply.body, reply.headers)
