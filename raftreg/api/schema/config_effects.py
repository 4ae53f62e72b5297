"""Tells which parts of a configuration entry have no effect, because raftreg has one datacenter and no gateways."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

_IDLE_KINDS: Final = frozenset({"ingress-gateway", "terminating-gateway", "mesh"})
# Of these kinds, only this field takes effect.
_ACTIVE: Final = {"service-defaults": "Protocol", "proxy-defaults": "Config"}
# The user chooses the keys of these.
_FREE_KEYS: Final = frozenset({"Subsets", "RequestHeaders", "ResponseHeaders", "Meta"})
_IDLE_FIELDS: Final = frozenset(
    {
        "CookieConfig",
        "Datacenter",
        "Datacenters",
        "LeastRequestConfig",
        "Namespace",
        "PrioritizeByLocality",
        "RingHashConfig",
    }
)


def warnings_of(kind: str, body: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each part without effect. They have no text of the user."""
    if kind in _IDLE_KINDS:
        return [f"{kind} has no effect"]
    if kind in _ACTIVE:
        names = [
            name for name, value in body.items() if name not in (_ACTIVE[kind], "Meta") and _is_set(value)
        ]
    else:
        failovers = list((body.get("Failover") or {}).values())
        names = [
            field if idle == field else f"{field}.{idle}"
            for field, value in {**body, "Failover": failovers}.items()
            for idle in _idle(field, value)
        ]
        names += ["Failover.Policy" for failover in failovers if failover.get("Policy")]
    found = dict.fromkeys(f"{name} has no effect" for name in names)
    if kind == "proxy-defaults" and set(body.get("Config") or ()) - {"protocol"}:
        found["Config has no effect but for protocol"] = None
    return list(found)


def _is_set(value: object) -> bool:
    return any(map(_is_set, value.values())) if isinstance(value, Mapping) else bool(value)


def _idle(name: str, value: object) -> Iterator[str]:
    """Yield the names of fields without effect that are set, here and below."""
    if name in _IDLE_FIELDS:
        if value and value != "default":
            yield name
    elif isinstance(value, Mapping) and name not in _FREE_KEYS:
        for inner, one in value.items():
            yield from _idle(str(inner), one)
    elif isinstance(value, list):
        for one in value:
            yield from _idle("", one)
