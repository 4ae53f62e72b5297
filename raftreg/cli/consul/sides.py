"""The HTTP APIs of Consul and raftreg behind one interface, and the checks that precede any write."""

import http.client
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any, Final

from raftreg.api.schema.acl import UUID
from raftreg.cli.common.transport import (
    NO_LEADER,
    Client,
    CommandFailed,
    CommandResponse,
    NotServing,
    TokenSource,
    Unreachable,
    received,
)
from raftreg.cli.consul.records import Record
from raftreg.formats.addresses import Address, HttpsAddress, request_target
from raftreg.model.acl import MANAGEMENT
from raftreg.tls.client import ClientTls

_ACL_MODES: Final = ("off", "allow", "deny")  # from the least strict
_TIMEOUT_S: Final = 30
_UNKNOWN_SECRET: Final = "raftreg-probe"
_ERROR_LENGTH_MAX: Final = 200
_REJECTIONS: Final = (400, 404, 409, 413, 422, 500, 507)


class Rejected(CommandFailed):
    """A side works, but rejected this request. Other requests may succeed."""


class Side(ABC):
    """One of the two clusters. `verify` sets `datacenter`, `acl_mode` and the `accessor` of the command's token."""

    name: str
    token_option: str
    copy_prefix: str  # of the IDs of the copies that this side stores
    datacenter = ""
    acl_mode = "off"
    accessor = ""

    @abstractmethod
    def _send(self, method: str, path: str, parameters: Mapping[str, object], body: bytes) -> CommandResponse:
        """Raises CommandFailed if there is no response."""

    def get(self, path: str, *, accept: tuple[int, ...] = (), **parameters: object) -> CommandResponse:
        """Read consistently. Raises CommandFailed unless the status is 200 or in `accept`."""
        response = self._send("GET", f"/v1/{path}", {"consistent": True, **parameters}, b"")
        self._check_status(response, accept)
        return response

    def read(self, path: str, *, absent: tuple[int, ...] = (), **parameters: object) -> Any:
        """Return the JSON at a path, or None for a status in `absent`."""
        response = self.get(path, accept=absent, **parameters)
        return self.parse(response) if response.status == 200 else None

    def parse(self, response: CommandResponse) -> Any:
        try:
            return json.loads(response.body)
        except ValueError:
            # The body may contain secrets, so it is not quoted.
            raise CommandFailed(
                f"The response is not valid JSON. Check the address of {self.name}."
            ) from None

    def write(self, path: str, body: Record, method: str = "PUT", cas: int | None = None) -> None:
        self._check_status(self._send(method, f"/v1/{path}", {"cas": cas}, json.dumps(body).encode()), ())

    def _check_status(self, response: CommandResponse, accept: tuple[int, ...]) -> None:
        if response.status == 200:
            return
        is_outage = NO_LEADER in response.body or b"outcome unknown" in response.body
        if response.status in accept and not is_outage:
            return
        text = UUID.sub("...", " ".join(response.body.decode(errors="replace").split()))
        error = Rejected if response.status in _REJECTIONS and not is_outage else CommandFailed
        raise error(f"{self.name} returned {response.status}: {text[:_ERROR_LENGTH_MAX]}")

    def verify(self) -> None:
        """Raise CommandFailed unless this is the right product, and the token sees everything.

        A weaker token gets status 200 with shorter lists. The two addresses easily name one cluster, because
        raftreg's falls back to CONSUL_HTTP_ADDR, and a proxy to raftreg replaces each Consul agent.
        """
        weak_token = CommandFailed(
            f"The token for {self.name} is not a management token, so ACLs may hide data. "
            f"Pass one with `{self.token_option}`."
        )
        response = self.get("agent/self", accept=(403, 404))
        if response.status == 403:
            raise weak_token
        agent = self.parse(response) if response.status == 200 else None
        config = agent.get("Config", {}) if isinstance(agent, dict) else {}
        if "Datacenter" not in config or ("RaftregVersion" in config) != isinstance(self, Raftreg):
            raise CommandFailed(
                f"The server at the address for {self.name} is not {self.name}. "
                "Name Consul with `--consul-addr`, and raftreg with `--http-addr`."
            )
        assert agent is not None
        self.datacenter = config["Datacenter"]
        own = self.get("acl/token/self", accept=(401, 403))
        if own.status == 401:
            self.acl_mode = "off"
            return
        token = self.parse(own) if own.status == 200 else {}
        if not self._is_management(token):
            raise weak_token
        self.accessor = token["AccessorID"]
        # Consul 1.8 does not send the header.
        configured = agent.get("DebugConfig", {}).get("ACLDefaultPolicy")
        default_policy = response.headers.get("x-consul-default-acl-policy", configured)
        self.acl_mode = "allow" if default_policy == "allow" else "deny"

    def _is_management(self, token: Record) -> bool:
        roles = [
            self.read(f"acl/role/{link['ID']}", absent=(403, 404)) or {} for link in token.get("Roles") or ()
        ]
        policies = {link["ID"] for holder in (token, *roles) for link in holder.get("Policies") or ()}
        if MANAGEMENT not in policies:
            return False
        # A deny rule in another policy overrides the management policy.
        return not any(
            '"deny"' in self.read(f"acl/policy/{other}")["Rules"] for other in policies - {MANAGEMENT}
        )


class Raftreg(Side):
    name = "raftreg"
    token_option = "--token-file"
    copy_prefix = "consul-"

    def __init__(self, client: Client) -> None:
        self.client = client

    def _send(self, method: str, path: str, parameters: Mapping[str, object], body: bytes) -> CommandResponse:
        # Accepting 500 would turn off the failover from a node without a leader.
        accept = (200, 401, 403, *(status for status in _REJECTIONS if status != 500))
        try:
            return self.client.call(method, path, parameters, body, accept=accept, warns=False)
        except (Unreachable, NotServing) as error:
            raise CommandFailed(f"raftreg is unavailable: {error}") from None
        except CommandFailed as error:
            raise Rejected(UUID.sub("...", str(error))) from None


class Consul(Side):
    """Has its own connection, because `Client` accepts only responses with the headers of a raftreg node."""

    name = "Consul"
    token_option = "--consul-token-file"
    copy_prefix = "raftreg-"

    def __init__(self, address: Address, token: TokenSource, tls: Callable[[], ClientTls]) -> None:
        self._address = address
        self._token = token
        self._tls = tls
        self._connection: http.client.HTTPConnection | None = None

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def verify(self) -> None:
        super().verify()
        # An agent without ACLs still forwards tokens, and only servers with ACLs reject an unknown one.
        if self.acl_mode == "off" and self.forbids_listing(_UNKNOWN_SECRET):
            raise CommandFailed(
                "Consul's servers have ACLs, but this agent does not. Name a server with `--consul-addr`."
            )

    def forbids_listing(self, secret: str) -> bool:
        """Return whether the servers reject this token's request for the keys under an unused prefix."""
        with closing(Consul(self._address, lambda: secret, self._tls)) as caller:
            return caller.get("kv/.raftreg-probe/", accept=(403, 404), keys=True).status == 403

    def _connect(self) -> http.client.HTTPConnection:
        if isinstance(self._address, HttpsAddress):
            return http.client.HTTPSConnection(
                *self._address, timeout=_TIMEOUT_S, context=self._tls().context
            )
        return http.client.HTTPConnection(*self._address, timeout=_TIMEOUT_S)

    def _send(self, method: str, path: str, parameters: Mapping[str, object], body: bytes) -> CommandResponse:
        headers = {"X-Consul-Token": self._token()}
        is_reused = self._connection is not None
        self._connection = self._connection or self._connect()
        try:
            self._connection.request(method, request_target(path, parameters), body or None, headers)
            reply = received(self._connection.getresponse(), self._address)
        except (OSError, http.client.HTTPException) as error:
            self.close()
            if is_reused and not isinstance(error, TimeoutError):
                # An idle connection may have been closed. All requests to Consul are idempotent.
                return self._send(method, path, parameters, body)
            raise CommandFailed(f"cannot reach Consul at {self._address.url}: {error}") from None
        return CommandResponse(reply.status, reply.body, reply.headers)


def verify_both(consul: Side, raftreg: Side) -> None:
    """Raise CommandFailed unless data can safely be copied between the two."""
    consul.verify()
    raftreg.verify()
    if consul.datacenter != raftreg.datacenter:
        raise CommandFailed(
            f"Consul's datacenter is {consul.datacenter}, but raftreg's is {raftreg.datacenter}. "
            f"Policies and DNS names depend on the name, so create the cluster with `--dc {consul.datacenter}`."
        )
    if _ACL_MODES.index(raftreg.acl_mode) < _ACL_MODES.index(consul.acl_mode):
        raise CommandFailed(
            f"raftreg's ACL mode ({raftreg.acl_mode}) is less strict than Consul's ({consul.acl_mode}), "
            "which would expose the data. See `raftreg acl mode --help`."
        )
