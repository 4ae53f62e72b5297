"""Tells which parts of a configuration entry have no effect, because raftreg has one datacenter and no gateways."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

_IDLE_KINDS: Final = frozenset({"ingress-gateway", "terminating-gateway"})
_IDLE_FIELDS: Final = frozenset(
    {
        "CookieConfig",
        "Datacenter",
        "Datacenters",
        "Expose",
        "ExternalSNI",
        "LeastRequestConfig",
        "MeshGateway",
        "Namespace",
        "RingHashConfig",
    }
)


def warnings_of(kind: str, body: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each part without effect. They have no text of the user."""
    if kind in _IDLE_KINDS:
        return [f"{kind} has no effect"]
    found = dict.fromkeys(
        f"{field}.{idle} has no effect" if idle != field else f"{field} has no effect"
        for field, value in body.items()
        if field != "Meta"
        for idle in _idle(field, value)
    )
    if kind == "proxy-defaults" and set(body.get("Config") or ()) - {"protocol"}:
        found["Config has no effect but for protocol"] = None
    return list(found)


def _idle(name: str, value: object) -> Iterator[str]:
    """Yield the names of fields without effect that are set, here and below."""
    if name in _IDLE_FIELDS:
        if value and value != "default":
            yield name
    elif isinstance(value, Mapping):
        for inner, one in value.items():
            yield from _idle(str(inner), one)
    elif isinstance(value, list):
        for one in value:
            yield from _idle("", one)
