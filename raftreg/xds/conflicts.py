"""Validates a config entry change against the other entries: undefined subsets, loops and limits."""

from collections.abc import Iterable, Iterator, Sequence

from raftreg.model import ConfigEntry
from raftreg.xds.resources import rules_of
from raftreg.xds.routing import ROUTING, Body, Problem, failover_targets
from raftreg.xds.steps import Steps


def introduced(
    entries: Sequence[ConfigEntry], kind: str, name: str, body: Body | None
) -> Steps[list[Problem]]:
    """Return the problems that storing this entry would introduce. A body of None deletes the entry.

    Existing problems are ignored, so that entries stored by earlier releases can be fixed one by one.
    """
    key = name.lower()
    others = []
    users: dict[str, list[str]] = {}
    for entry in entries:
        if (entry.kind, entry.name.lower()) != (kind, key):
            others.append(entry)
        for destination in _destinations(entry):
            users.setdefault(destination.lower(), []).append(entry.name.lower())
            yield
    affected = [key]
    seen = {key}
    for service in affected:
        affected += dict.fromkeys(user for user in users.get(service, ()) if user not in seen)
        seen.update(users.get(service, ()))
        yield
    after = yield from _problems(
        others if body is None else [*others, ConfigEntry(kind, name, body)], affected
    )
    if not after:
        return []
    before = {(one.service.lower(), one.text.lower()) for one in (yield from _problems(entries, affected))}
    return [one for one in after if (one.service.lower(), one.text.lower()) not in before]


def _problems(entries: Sequence[ConfigEntry], services: Iterable[str]) -> Steps[list[Problem]]:
    rules = rules_of([entry for entry in entries if entry.kind in ROUTING], ())
    for service in services:
        yield
        yield from rules.compile(service)
    return list(rules.problems)


def _destinations(entry: ConfigEntry) -> Iterator[str]:
    """Yield the services that an entry refers to."""
    body: Body = entry.body
    routes = (route.get("Destination") for route in body.get("Routes") or ())
    for group in (
        routes,
        body.get("Splits") or (),
        *map(failover_targets, (body.get("Failover") or {}).values()),
        [body.get("Redirect")],
    ):
        yield from (target["Service"] for target in group if target and target.get("Service"))
