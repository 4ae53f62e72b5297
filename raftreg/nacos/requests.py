"""Authorizes a request, calls its handler, and writes the audit log."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftreg.access import AclResolver
from raftreg.access.authorizer import VERDICT, AccessVerdict
from raftreg.access.redaction import masked, masked_permissions
from raftreg.api.context import ApiContext
from raftreg.api.middleware.rate_limit import RateLimiter
from raftreg.errors import Denied, RaftregError, Refused
from raftreg.nacos.configs import MISSING, NacosConfigs
from raftreg.nacos.connections import NacosCall, NacosConnection, NacosSubscriptions
from raftreg.nacos.discovery import NO_SERVICE, NacosDiscovery
from raftreg.nacos.login import authenticate
from raftreg.nacos.messages import (
    Json,
    NacosConfigRequest,
    NacosListenRequest,
    NacosNamingRequest,
    NacosPayload,
)
from raftreg.nacos.names import DEFAULT_GROUP, PUBLIC
from raftreg.nacos.registrations import NacosRegistrations
from raftreg.runtime.audit_log import AuditEvent, AuditFile

_OK: Final = {"resultCode": 200, "errorCode": 0, "success": True}
# Nacos's error codes.
_RECONNECT = 301
_UNKNOWN_TYPE = 302
_SETUP_S: Final = 2.0  # Clients without ability negotiation do not wait until their stream is set up.
_RETRYABLE_CODES: Final = (429, 503)
_THROTTLE_S_MAX: Final = 1.0  # the longest delay of a 429
# The Rust and Python clients cannot parse a rejection without these fields.
_REQUIRED_FIELDS: Final[dict[str, Json]] = {
    "QueryServiceResponse": {"serviceInfo": NO_SERVICE},
    "SubscribeServiceResponse": {"serviceInfo": NO_SERVICE},
    "ServiceListResponse": {"count": 0, "serviceNames": []},
    "ConfigQueryResponse": {"lastModified": 0, "beta": False},
    "ConfigChangeBatchListenResponse": {"changedConfigs": []},
}


class _Operation(NamedTuple):
    """How a type of request is handled. One that `needs_stream` leaves state with the connection."""

    response: str
    request: type
    handler: Callable[[NacosCall, Any], Awaitable[Json]]
    writes: bool = False
    needs_stream: bool = False


class NacosRequests:
    """The unary calls of all connections."""

    def __init__(
        self, context: ApiContext, access: AclResolver, audit: AuditFile | None, rate: float | None
    ) -> None:
        self._context = context
        self._access = access
        self._audit = audit
        self._limiter = None if rate is None else RateLimiter(rate)
        self.subscriptions = NacosSubscriptions(access)
        self.registrations = writer = NacosRegistrations(context, access)
        services = NacosDiscovery(access.registry, self.subscriptions)
        configs = NacosConfigs(access.registry, self.subscriptions)
        naming = NacosNamingRequest
        config = NacosConfigRequest
        self._operations = {
            "InstanceRequest": _Operation("InstanceResponse", naming, writer.instance, True, True),
            "BatchInstanceRequest": _Operation("BatchInstanceResponse", naming, writer.batch, True, True),
            "PersistentInstanceRequest": _Operation("InstanceResponse", naming, writer.persistent, True),
            "ServiceQueryRequest": _Operation("QueryServiceResponse", naming, services.query),
            "ServiceListRequest": _Operation("ServiceListResponse", naming, services.names),
            "SubscribeServiceRequest": _Operation(
                "SubscribeServiceResponse", naming, services.subscribe, needs_stream=True
            ),
            "ConfigQueryRequest": _Operation("ConfigQueryResponse", config, configs.query),
            "ConfigPublishRequest": _Operation("ConfigPublishResponse", config, configs.publish, True),
            "ConfigRemoveRequest": _Operation("ConfigRemoveResponse", config, configs.remove, True),
            "ConfigBatchListenRequest": _Operation(
                "ConfigChangeBatchListenResponse", NacosListenRequest, configs.listen, needs_stream=True
            ),
        }

    async def respond(self, connection: NacosConnection, payload: NacosPayload) -> tuple[str, Json]:
        """Return the type and body of the response.

        A temporary failure is an ErrorResponse, which all clients retry. A final rejection has the request's own
        response type, after which Go and Rust clients give up.
        """
        if payload.type == "HealthCheckRequest":
            return "HealthCheckResponse", _OK
        if payload.type == "ServerCheckRequest":
            return "ServerCheckResponse", _OK | {
                "connectionId": connection.id,
                "supportAbilityNegotiation": True,
            }
        verdict = AccessVerdict()
        operation = self._operations.get(payload.type)
        if operation is None:
            self._note(connection, payload, None, verdict, _UNKNOWN_TYPE)
            return "ErrorResponse", _failure(_UNKNOWN_TYPE, f"raftreg does not support {payload.type}")
        if operation.needs_stream and not await _is_set_up(connection):
            return "ErrorResponse", _failure(_RECONNECT, "the connection has sent no ConnectionSetupRequest")
        if self._audit is not None:
            VERDICT.set(verdict)
        request: object = None
        kind = operation.response
        try:
            await self._admit(payload.secret, connection.peer)
            request = payload.parse(operation.request)
            registry = await authenticate(self._access, payload.secret, connection.peer)
            body = _OK | await operation.handler(NacosCall(connection, registry, payload.secret), request)
        except Denied as error:
            body = _failure(403, f"{error.text}: the token, given as the password, lacks {error.missing}")
        except RaftregError as error:
            body = _failure(error.status if isinstance(error, Refused) else 500, str(error))
            if not isinstance(error, Refused) or error.status in _RETRYABLE_CODES:
                kind = "ErrorResponse"
        code = body["errorCode"]
        if (
            operation.writes
            or code not in (0, MISSING)
            or verdict.hides
            or (self._audit and self._audit.has_reads)
        ):
            self._note(connection, payload, request, verdict, code or 200)
        return kind, _REQUIRED_FIELDS.get(kind, {}) | body

    async def _admit(self, secret: str, peer: str) -> None:
        """Apply `client-rate` to the token, or to the address if the token is unknown. Raises Refused (429)."""
        if self._limiter is not None:
            accessors = self._access.acl.accessors if self._access.mode != "off" else {}
            if wait_s := self._limiter.take(accessors.get(secret) or peer, self._context.clock.now()):
                # Clients retry within 0.1 s, and after three failures the Go client repeats all its requests.
                await asyncio.sleep(min(wait_s, _THROTTLE_S_MAX))
                raise Refused(
                    429, "too many requests from one client: send fewer, or raise the setting client-rate"
                )

    def _note(
        self,
        connection: NacosConnection,
        payload: NacosPayload,
        request: object,
        verdict: AccessVerdict,
        status: int,
    ) -> None:
        if self._audit is None:
            return
        context = self._context
        secret = payload.secret
        state = self._access.registry.state
        event = AuditEvent(
            time=context.clock.wall(),
            id=context.clock.uuid(),
            node=context.node_name,
            accessor=self._access.accessor_of(secret),
            remote=connection.peer,
            method="NACOS",
            path=masked("/".join([payload.type, *_subject(request)]), secret, state),
            needs=masked_permissions(verdict.summary(), secret, state),
            decision="deny" if status == 403 or verdict.hides else "allow",
            status=status,
        )
        self._audit.note(event)


def _subject(request: object) -> list[str]:
    """Return what a request is about, for the audit log."""
    if isinstance(request, NacosNamingRequest):
        parts = [
            request.namespace or PUBLIC,
            request.group_name or DEFAULT_GROUP,
            request.service_name,
            request.type,
        ]
    elif isinstance(request, NacosConfigRequest):
        parts = [request.tenant or PUBLIC, request.group or DEFAULT_GROUP, request.data_id]
    else:
        parts = []
    return [part for part in parts if part]


async def _is_set_up(connection: NacosConnection) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(_SETUP_S):
            await connection.is_set_up.wait()
    return connection.is_set_up.is_set()


def _failure(code: int, message: str) -> Json:
    return {"resultCode": 500, "errorCode": code, "success": False, "message": message}
