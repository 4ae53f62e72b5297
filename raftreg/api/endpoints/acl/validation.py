"""Validation and lookup helpers for the /v1/acl handlers."""

from typing import Any, Final, TypeVar, cast

from raftreg.access.preconditions import OpenRegistry
from raftreg.api.context import ApiContext, Handler
from raftreg.api.registry_calls import read
from raftreg.api.request_options import RequestOptions, parse_options
from raftreg.api.responses import index_headers
from raftreg.errors import Refused
from raftreg.http.message import Request, Response, text_response
from raftreg.model.acl import READ_ONLY, READ_ONLY_POLICY
from raftreg.registry import ReadResult
from raftreg.state.commands import PermissionsChanged
from raftreg.state.features.acl import AclGet, AclKind, AclList, AclRecord, PolicyPut

Record = TypeVar("Record", bound=AclRecord)

UUID_LENGTH: Final = 36
NOT_FOUND: Final = "ACL not found"
MALFORMED: Final = "index error: UUID must be 36 characters"
# Size limit of an auth method or a binding rule, because every login evaluates them.
_BODY_MAX: Final = 64 * 1024


async def refuse(context: ApiContext, request: Request) -> Response:
    """Return Consul's 401 for disabled ACLs."""
    return text_response(401, "ACL support disabled")


async def is_off(context: ApiContext) -> bool:
    """Return whether ACLs are disabled. Catches up first, in case this node has not yet seen them enabled."""
    access = context.access
    if access is not None and access.mode == "off":
        await (access.registry.try_catch_up() if access.is_settled else access.catch_up())
    return access is None or access.mode == "off"


def on(handler: Handler) -> Handler:
    """Wrap a handler so that it returns 401 while ACLs are disabled."""

    async def handle(context: ApiContext, request: Request) -> Response:
        if await is_off(context):
            return await refuse(context, request)
        if isinstance(context.registry, OpenRegistry):  # The request was admitted while ACLs were disabled.
            raise PermissionsChanged
        return await handler(context, request)

    return handle


def listing_options(context: ApiContext, request: Request) -> RequestOptions:
    """Parse the options of an ACL list request. Raises Refused (400) for `filter`, which is not supported."""
    options = parse_options(context, request)
    if options.filter:
        raise Refused(
            400, 'Invalid query parameter: "filter" - this endpoint does not filter: filter on the client'
        )
    return options


async def listed(
    context: ApiContext, options: RequestOptions, kind: AclKind, record: type[Record]
) -> ReadResult[tuple[Record, ...]]:
    return cast("ReadResult[tuple[Record, ...]]", await read(context, options, AclList(kind)))


async def found(
    context: ApiContext,
    options: RequestOptions,
    kind: AclKind,
    key: str,
    record: type[Record],
    *,
    by_name: bool = False,
) -> ReadResult[Record | None]:
    """Read one ACL record by ID or name. The result's value is None if it does not exist."""
    return cast("ReadResult[Record | None]", await read(context, options, AclGet(kind, key, by_name)))


def absent_response(options: RequestOptions, answer: ReadResult[Any], status: int = 403) -> Response:
    """Return the "ACL not found" response, with index headers."""
    response = text_response(status, NOT_FOUND)
    response.headers.update(index_headers(options, answer, effective=False))
    return response


def check_size(request: Request, what: str) -> None:
    size = len(request.body)
    if size > _BODY_MAX:
        raise Refused(413, f"{what} may have {_BODY_MAX} bytes, and this one has {size}")


async def begin_change(context: ApiContext) -> None:
    """Require `acl` write and catch up. Call this before validation, so unauthorized callers learn nothing.

    The first ACL write also stores the built-in read-only policy, so that tokens, roles and binding rules can link it.
    """
    context.registry.require("acl", "write")
    await context.registry.whole.read(AclGet("tokens", ""))
    if READ_ONLY not in context.registry.state.acl.policies:
        await context.registry.write(PolicyPut(READ_ONLY_POLICY, is_new=True))
