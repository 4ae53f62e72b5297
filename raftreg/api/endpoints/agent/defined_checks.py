"""`?replace-defined-checks`: a registration replaces the checks that the instance's previous definition had.

Consul's `?replace-existing-checks` also removes maintenance, and the checks that other programs have registered.
"""

from collections.abc import Sequence
from typing import Final
from urllib.parse import quote

from msgspec.structs import replace

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.host_view import with_given_ids
from raftreg.http.message import Request
from raftreg.model import IN_DEFINITION, Check
from raftreg.model.instances import SERVICE_MAINTENANCE
from raftreg.state.commands import Deregister, Register
from raftreg.state.queries import InstanceById, ServicesCalled

_PARAMETER: Final = "replace-defined-checks"
_HEADER_MAX: Final = 1000  # characters; proxies reject a response with large headers


def mark_defined_checks(request: Request, checks: tuple[Check, ...]) -> tuple[Check, ...]:
    """If requested, record that the checks are part of the definition, so that the next one can remove them."""
    return tuple(map(_marked, checks)) if _is_requested(request) else checks


async def settle_previous_checks(
    context: ApiContext, request: Request, command: Register, place: str, index: int
) -> dict[str, str]:
    """After the registration at `index`, remove the outdated checks if requested.

    Returns the response headers that name them, and the other checks that the registration did not include.
    """
    assert command.service is not None
    stored = _stored_checks(context, command.service.id, place)
    registered_ids = {check.id for check in command.checks}
    removed = []
    others = []
    for check_id, check in stored.items():
        if {check_id, check.id} & registered_ids or check_id.startswith(SERVICE_MAINTENANCE):
            continue
        # A newer check comes from a later definition, which a repeated request must not undo.
        if _is_requested(request) and _was_defined(check) and check.create_index < index:
            # Under the request's Idempotency-Key, a second removal would count as a repetition of the first.
            await context.registry.write(Deregister(check.node, check_id=check.id, cause=check.id))
            removed.append(check_id)
        else:
            others.append(check_id)
    lists = {"X-Raftreg-Removed-Checks": removed, "X-Raftreg-Other-Checks": others}
    return {header: _header_value(ids) for header, ids in lists.items() if ids}


def _stored_checks(context: ApiContext, service_id: str, place: str) -> dict[str, Check]:
    """Return an instance's checks by the IDs that clients gave them. Another client may have just removed it."""
    service = dict(context.registry.whole.local(ServicesCalled(service_id)).value).get(place)
    if service is None or not context.registry.has_permission("service", "write", service.name):
        return {}
    instance = context.registry.local(InstanceById(service.node, service.id)).value
    if instance is None:
        return {}
    _, _, checks = instance
    _, _, as_given = with_given_ids(context, instance)
    return {given.id: check for given, check in zip(as_given, checks, strict=True) if check.service_id}


def _is_requested(request: Request) -> bool:
    return _PARAMETER in request.query and request.query.get(_PARAMETER) in ("", "true")


def _marked(check: Check) -> Check:
    if check.probe is None:
        return check
    options = {**(check.probe.options or {}), IN_DEFINITION: True}
    return replace(check, probe=replace(check.probe, options=options))


def _was_defined(check: Check) -> bool:
    is_marked = check.probe is not None and IN_DEFINITION in (check.probe.options or {})
    # Earlier releases left no mark. Only a check in a definition gets this default name.
    return is_marked or check.name == f"Service '{check.service_name}' check"


def _header_value(ids: Sequence[str]) -> str:
    text = " ".join(quote(one, safe=":", errors="replace") for one in ids)
    return text if len(text) <= _HEADER_MAX else f"{text[:_HEADER_MAX]}..."
