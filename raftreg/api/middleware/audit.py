"""Records requests and their authorization decisions in the audit log."""

import asyncio
from itertools import count
from typing import Final, NamedTuple

from raftreg.access.authorizer import HIDDEN, VERDICT, AccessVerdict
from raftreg.access.guard import UNKNOWN
from raftreg.access.redaction import masked, masked_path, masked_permissions
from raftreg.api.context import ApiContext
from raftreg.api.dispatch import HttpHandler
from raftreg.api.errors import MISSING
from raftreg.datacenters.forwarder import FORWARDED
from raftreg.http.message import REQUEST_ID, Request, Response, encode_path
from raftreg.runtime.audit_log import AuditEvent, AuditFile

_ACL: Final = ("/v1/acl/", "/v1/raftreg/acl")
_CLIENT_CLOSED: Final = 499  # nginx's status for a client that disconnected before the response
_LABEL_MAX: Final = 63  # characters of a datacenter's name
_DENIALS: Final = frozenset({401, 403, 429})
_UNKNOWN_TOKEN: Final = UNKNOWN.encode()


class _RequestFields(NamedTuple):
    """The request fields of an audit event."""

    id: str
    accessor: str
    path: str


class Auditor:
    """Writes the requests of one node to its audit log."""

    def __init__(self, file: AuditFile, context: ApiContext) -> None:
        self._file = file
        self._context = context
        # Generated request IDs are a random prefix plus a counter.
        self._ids = map(f"{context.clock.token(8).hex()}-{{:x}}".format, count(1))

    def audited(self, answer: HttpHandler) -> HttpHandler:
        """Wrap a handler to audit writes, rejected, forwarded and ACL requests, and all reads if configured."""

        async def handle_and_audit(request: Request) -> Response:
            verdict = AccessVerdict()
            VERDICT.set(verdict)
            always_audited = (
                self._file.has_reads
                or not request.is_read
                or request.path.startswith(_ACL)
                or FORWARDED in request.headers
            )
            # Resolve tokens first, because the request may delete its own token or the one in its path.
            facts = self._request_fields(request) if always_audited else None
            if always_audited:
                request.shared = None
            try:
                response = await answer(request)
            except asyncio.CancelledError:
                if facts is not None or request.forwarded_to:
                    facts = facts or self._request_fields(request)
                    self._note(request, facts, verdict.summary(), _CLIENT_CLOSED)
                raise
            is_denied = verdict.hides or _is_denial(response)
            if facts is not None or is_denied or _is_refusal(response) or request.forwarded_to:
                facts = facts or self._request_fields(request)
                missing = response.headers.get(MISSING, "")
                needs = missing if missing and HIDDEN not in missing else verdict.summary() or missing
                self._note(request, facts, needs, response.status, is_denied=is_denied)
                response.headers[REQUEST_ID] = facts.id
                response.repeat = None
            return response

        return handle_and_audit

    def note_refusal(self, request: Request, response: Response) -> None:
        """Record a request that was rejected before it reached a handler, for example for its body size."""
        facts = self._request_fields(request)
        self._note(request, facts, "", response.status, is_denied=_is_denial(response))
        response.headers[REQUEST_ID] = facts.id

    def _request_fields(self, request: Request) -> _RequestFields:
        context = self._context
        given = request.id
        secret = request.secret
        state = context.registry.state
        access = context.access
        if not given or masked(given, secret, state) != given:
            given = next(self._ids)
        accessor = "" if access is None else access.accessor_of(secret)
        path = masked_path(request.path, secret, state)
        return _RequestFields(given, accessor, encode_path(path) if "%" in request.raw_path else path)

    def _note(
        self, request: Request, facts: _RequestFields, needs: str, status: int, *, is_denied: bool = False
    ) -> None:
        forwarded = {"forwarded_to": request.forwarded_to} if request.forwarded_to else {}
        if FORWARDED in request.headers:
            origin = request.headers[FORWARDED][:_LABEL_MAX]
            forwarded["forwarded_from"] = masked(origin, request.secret, self._context.registry.state)
        path = facts.path
        if request.subject:
            path += "/" + masked(request.subject, request.secret, self._context.registry.state)
        self._file.note(
            AuditEvent(
                self._context.clock.wall(),
                facts.id,
                self._context.node_name,
                facts.accessor,
                request.peer or "",
                request.method,
                path,
                masked_permissions(needs, request.secret, self._context.registry.state) if needs else "",
                "deny" if is_denied else "allow",
                status,
            ),
            **forwarded,
        )


def _is_denial(response: Response) -> bool:
    """Return whether the request was denied by ACLs, an origin check or a rate limit."""
    return response.status in _DENIALS or MISSING in response.headers or response.body == _UNKNOWN_TOKEN


def _is_refusal(response: Response) -> bool:
    """Return whether the response is a client error other than 404, which is a normal result."""
    return 400 <= response.status < 500 and response.status != 404
