"""An operator's changes to an instance: maintenance, weight and metadata.

As in Nacos, they take precedence over what the client registers, and outlast its connection by a minute. They are
stored in the instance's own record, so an instance that has some is not deregistered when its connection closes.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from raftreg.model import Check, Probe, Service
from raftreg.model.instances import NACOS, SERVICE_MAINTENANCE, ZERO_WEIGHT, exact_weight, weights_of
from raftreg.nacos.instances import (
    CLOSED,
    DISABLED,
    LEASE,
    checked_meta,
    maintenance_check,
    stored_fields,
    zero_weight_check,
)
from raftreg.state.commands import Register, TxnOperation

_OVERRIDE_TTL_S: Final = 60.0
_DRAINED: Final = "Disabled through the Nacos API."


class InstanceUpdate(NamedTuple):
    """None leaves a field unchanged."""

    weight: float | None = None
    enabled: bool | None = None
    metadata: Mapping[str, str | float | None] | None = None


def update_steps(service: Service, checks: Sequence[Check], update: InstanceUpdate) -> list[TxnOperation]:
    """Return the compare-and-set that updates an instance of any protocol. Raises Refused (413).

    Only the instances of Nacos clients get the metadata, because the other protocols have their own rules for it.
    """
    added = []
    removed = []
    if update.weight is not None:
        service = _with_weight(service, update.weight)
        removed += [check for check in checks if check.id.startswith(ZERO_WEIGHT)]
        added += [] if update.weight else [zero_weight_check(service)]
    if update.metadata is not None and stored_fields(service):
        service = _with_metadata(service, checked_meta(update.metadata))
    if update.enabled:
        removed += _maintenance(checks)
    elif update.enabled is not None and all(check.notes == DISABLED for check in _maintenance(checks)):
        removed += _maintenance(checks)
        added.append(maintenance_check(service, _DRAINED))
    added += [_with_retention(check) for check in checks if check != _with_retention(check)]
    return [
        TxnOperation("cas", service=service),
        *(TxnOperation("delete", check=check) for check in removed),
        *(TxnOperation("set", check=check) for check in added),
    ]


def with_overrides(command: Register, previous: Service, checks: Sequence[Check]) -> Register:
    """Return a client's registration with the operator's changes to its previous record. Raises Refused (413)."""
    if not has_overrides(previous, checks):
        return command
    assert command.service is not None
    service = command.service
    # The overrides are stored in the instance, so it has to outlast its lease.
    new_checks = [_with_retention(check) for check in command.checks]

    weight = _operator_weight(previous)
    if weight is not None:
        service = replace(_with_weight(service, weight), weights=previous.weights)
        # A weight of 0 is stored as a check, which must follow the operator's weight instead of the client's.
        new_checks = [check for check in new_checks if not check.id.startswith(ZERO_WEIGHT)]
        if weight == 0:
            new_checks.append(zero_weight_check(service))

    if overridden_keys := stored_fields(previous).get("Overridden"):
        metadata = {key: value for key, value in (previous.meta or {}).items() if key in overridden_keys}
        service = _with_metadata(service, metadata)

    if _has_operator_status(previous, checks):
        # The operator has decided whether the instance is enabled, so the client cannot disable it.
        new_checks = [check for check in new_checks if check.notes != DISABLED]
    return replace(command, service=service, checks=tuple(new_checks))


def has_overrides(service: Service, checks: Sequence[Check]) -> bool:
    return (
        _operator_weight(service) is not None
        or bool(stored_fields(service).get("Overridden"))
        or _has_operator_status(service, checks)
    )


def close_steps(service: Service, checks: Sequence[Check]) -> list[TxnOperation]:
    """Return the compare-and-set that hides the instance of a closed connection until the leader deregisters it."""
    # An expired TTL would count as a silent instance, and could suspend other removals.
    probe = Probe("ttl", ttl_s=86_400.0, deregister_after_s=_OVERRIDE_TTL_S)
    leases = (check for check in checks if check.id.startswith(LEASE))
    closed = (replace(lease, status="critical", notes=CLOSED, probe=probe) for lease in leases)
    return [TxnOperation("cas", service=service), *(TxnOperation("set", check=lease) for lease in closed)]


def _maintenance(checks: Sequence[Check]) -> list[Check]:
    return [
        one for one in checks if one.id.startswith(SERVICE_MAINTENANCE) and not one.id.startswith(ZERO_WEIGHT)
    ]


def _has_operator_status(service: Service, checks: Sequence[Check]) -> bool:
    """Return whether an operator has disabled the instance, or enabled one that its client registered as disabled."""
    if maintenance := _maintenance(checks):
        return any(check.notes != DISABLED for check in maintenance)
    return bool(stored_fields(service).get("Disabled"))


def _operator_weight(service: Service) -> float | None:
    weight = exact_weight(service)
    if weight is None:
        return float(max(service.weights.passing, 1))
    return weight if stored_fields(service).get("WeightOverridden") else None


def _with_retention(check: Check) -> Check:
    """Return a lease whose instance stays for a minute after it has expired. Other checks are unchanged."""
    probe = check.probe
    if probe is None or not check.id.startswith(LEASE) or probe.deregister_after_s >= _OVERRIDE_TTL_S:
        return check
    return replace(check, probe=replace(probe, deregister_after_s=_OVERRIDE_TTL_S))


def _with_fields(service: Service, **fields: Any) -> Service:
    stored = stored_fields(service)
    return (
        replace(service, extra={**(service.extra or {}), NACOS: {**stored, **fields}}) if stored else service
    )


def _with_weight(service: Service, weight: float) -> Service:
    weights = replace(service.weights, passing=weights_of(weight).passing)
    return replace(_with_fields(service, Weight=weight, WeightOverridden=True), weights=weights)


def _with_metadata(service: Service, pairs: Mapping[str, str]) -> Service:
    """Replace the operator's pairs. `Overridden` has the client's value for each of their keys, or None."""
    registered = checked_meta({**(service.meta or {}), **stored_fields(service).get("Overridden", {})})
    service = _with_fields(service, Overridden={key: registered.get(key) for key in pairs})
    return replace(service, meta=checked_meta({**registered, **pairs}))
