"""Decides which node stores the record of an instance, and moves it, from the feature level `versions.INSTANCES` on.

The record is on the node through which the instance was last registered, and is on another node while that one is lost.
Its checks move with it and keep their status, and so do the sessions that depend on them. A lock therefore does not
depend on which node the client used. If the ID is taken there, it gets a suffix (see `instance_lookup`).
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

from msgspec.structs import replace

from raftreg.model import (
    MEMBER_ABSENT,
    OWN_HOST,
    REGISTERED_AS,
    REGISTERED_AT,
    SERF_HEALTH,
    Check,
    Service,
    Session,
)
from raftreg.model.instances import check_source, host_of
from raftreg.model.probe_targets import is_local_check
from raftreg.state.catalog import Host
from raftreg.state.catalog_indexes import MARK
from raftreg.state.changes import Changes, fold
from raftreg.state.commands import Move, Register, Rehome
from raftreg.state.host_checks import as_host_check, is_portable, replaced_checks
from raftreg.state.instance_lookup import (
    drop_superseded,
    ending_of,
    given_check_id,
    is_id_taken,
    place_of,
    previous_instances,
    services_called,
)
from raftreg.state.locks import fail_session_checks
from raftreg.state.member_machine import has_own_machine, stays_on_member
from raftreg.state.outages import registration_node
from raftreg.state.tables import Core
from raftreg.versions import LOCAL_INSTANCES, MOVED_NAMES

MOVED_MAX = 64  # services that one command moves, which takes some milliseconds


def settle(
    core: Core,
    changes: Changes,
    host: Host,
    command: Register,
    *,
    by_source: bool = False,
    any_node: bool = False,
    level: int = 0,
) -> tuple[Host, Register]:
    """Move an instance's record to the node. Return the node that stores it, and the registration with the IDs there.

    The record stays where it is if a session depends both on its checks and on others, or on a serfHealth that is
    critical at the target. With `by_source`, it never replaces an instance of another host. With `any_node`, it
    replaces the one that the same host registered at another address, whichever node stores that.
    """
    service = command.service
    if service is None:
        return host, _with_ids(host, command, None)
    if _is_settled(core, host, service, command.checks):
        return host, command
    name = service.id
    here = place_of(host, service)
    if any_node and (at := _replace_previous(core, changes, host, service)) is not None:
        return at, _with_ids(at, command, service)
    existing = _services_at(core, name, here)
    if by_source and not any_node and not existing:
        drop_superseded(core.catalog, changes, host, service)
    keeps_others = bool(existing) or (by_source and is_id_taken(host, service))
    service = replace(service, id=_service_id(host, service, exists=keeps_others))
    if existing and not _is_at(existing[-1], host, service):
        stored = existing[-1]
        source = core.catalog.hosts[fold(stored.node)]
        is_tied_to_machine = level >= LOCAL_INSTANCES and _retains_local_check(source, stored, command)
        if is_tied_to_machine or _is_bound(core, stored, host):
            host = source
            service = replace(service, id=stored.id)
    for one in reversed(existing):
        if not _is_at(one, host, service):
            # Without an address of its own, the record's checks would get the new node's address as their suffix.
            replacement = replace(one, address=service.address) if level >= MOVED_NAMES else None
            moved = _move(core, changes, one, name, host, service.id, replacement)
            _move_sessions(core, changes, one.node, host, moved)
    return host, _with_ids(host, command, service)


def _retains_local_check(source: Host, stored: Service, command: Register) -> bool:
    """Return whether a registration leaves a check as it is that would test another machine after a move."""
    has_address = command.service is not None and bool(command.service.address)
    if command.replace_checks or not has_address or not has_own_machine(source):
        return False
    replaced = {check.id for check in command.checks}
    return any(
        is_local_check(check) and given_check_id(source, stored, check) not in replaced
        for check in source.checks_of(stored.id)
    )


def _services_at(core: Core, name: str, here: str) -> list[Service]:
    return [one for place, one in services_called(core.catalog, name) if place == here]


def _replace_previous(core: Core, changes: Changes, host: Host, service: Service) -> Host | None:
    """Give the host's previous instance the new address, so that it keeps its checks and sessions at any node.

    Further instances of that host are removed. Return the node if the registration simply overwrites the record there.
    """
    catalog = core.catalog
    name = service.id
    previous = previous_instances(catalog, host, service)
    reused = previous.pop() if previous and not _services_at(core, name, place_of(host, service)) else None
    for old in previous:
        catalog.drop_service(changes, catalog.hosts[fold(old.node)], old)
    if reused is None:
        return None
    if service.address and _is_bound(core, reused, host):
        host = catalog.hosts[fold(reused.node)]
    # A suffix contains the address, so checks with one have to be renamed.
    if _is_at(reused, host, service) and not any(MARK in check.id for check in host.checks_of(name)):
        return host
    service_id = name if _is_at(reused, host, service) else _service_id(host, service, exists=True)
    moved = _move(
        core, changes, reused, name, host, service_id, replace(service, create_index=reused.create_index)
    )
    _move_sessions(core, changes, reused.node, host, moved)
    if reused.node == host.node.name:
        # A check that is back under the same ID keeps its sessions.
        back = {check_id for check_id, new_id in moved.items() if check_id == new_id}
        changes.lost[:] = [
            (node, check_id)
            for node, check_id in changes.lost
            if fold(node) != fold(reused.node) or check_id not in back
        ]
    return None


def rehome(core: Core, changes: Changes, command: Rehome, *, marks: bool = False) -> int:
    """Move services that have their own address to another node. Return how many moved.

    One command moves at most MOVED_MAX, so that it does not block the event loop. The sender repeats it until none is
    left. With `marks`, each service records the node through which it was registered (see `outages`).
    """
    source = core.catalog.host(command.node)
    target = core.catalog.host(command.to)
    if source is None or target is None or source is target:
        return 0
    some = islice((one.id for one in source.listed_services if one.address), MOVED_MAX)
    services, host_checks = _with_session_peers(core, source, some)
    return _move_records(core, changes, services, host_checks, target, marks=marks)


def move(core: Core, changes: Changes, command: Move, level: int = 0) -> int:
    """Move the named services, sessions and host checks. Return how many moved.

    A session moves by itself only if it depends on nothing but the health of its node.
    """
    source = core.catalog.host(command.node)
    target = core.catalog.host(command.to)
    if source is None or target is None or source is target:
        return 0
    named = (one for one in command.services if one in source.services and source.services[one].address)
    if command.returns:
        named = (
            one
            for one in named
            if registration_node(source, one) == fold(command.to)
            and not _is_bound(core, source.services[one], target)
        )
    services, host_checks = _with_session_peers(core, source, named, command.host_checks or ())
    if level >= LOCAL_INSTANCES and not command.returns:
        services = [service for service in services if not stays_on_member(source, service)]
    if level >= MOVED_NAMES:
        services = [_with_original_id(source, service) for service in services]
    count = _move_records(core, changes, services, host_checks, target, marks=True)
    health = target.checks.get(SERF_HEALTH)
    is_alive = health is not None and health.status != "critical"
    sessions = [
        session
        for session in map(core.sessions.get, dict.fromkeys(command.sessions))
        if is_alive and session and fold(session.node) == fold(command.node) and is_movable(session)
    ]
    for session in sessions:
        core.sessions.drop(changes, session)
        core.sessions.put(changes, replace(session, node=target.node.name, modify_index=changes.index))
    if sessions:
        fail_session_checks(core, changes, sessions)
    return count + len(sessions)


def is_movable(session: Session) -> bool:
    """Return whether a session names no check except serfHealth, which every member has."""
    return {SERF_HEALTH}.issuperset(session.check_ids())


def _move_records(
    core: Core,
    changes: Changes,
    services: Sequence[Service],
    host_checks: Sequence[Check],
    target: Host,
    *,
    marks: bool,
) -> int:
    """Move services and host checks of one node, with the sessions that depend on them."""
    moved: dict[str, str] = {}
    for service in services:
        name = _strip_suffix(service.id, ending_of(core.catalog.hosts[fold(service.node)], service))
        service_id = _service_id(target, replace(service, id=name), exists=True)
        record = _with_origin(core, service) if marks else service
        moved |= _move(core, changes, record, name, target, service_id)
    for check in host_checks:
        _move_host_check(core, changes, check, target)
        moved[check.id] = check.id
    if records := services or host_checks:
        _move_sessions(core, changes, records[0].node, target, moved)
    return len(services) + len(host_checks)


def _with_origin(core: Core, service: Service) -> Service:
    """Record the node that the service leaves, unless it already names another node that still exists."""
    extra = service.extra or {}
    if REGISTERED_AT in extra and core.catalog.host(str(extra[REGISTERED_AT])) is not None:
        return service
    return replace(service, extra={**extra, REGISTERED_AT: service.node})


def _with_original_id(source: Host, service: Service) -> Service:
    """Record the ID of a service that leaves its registration node, if a suffix tells it from a namesake there."""
    if registration_node(source, service.id) != fold(source.node.name):
        return service
    extra = dict(service.extra or {})
    extra.pop(REGISTERED_AS, None)
    if MARK in service.id:
        extra[REGISTERED_AS] = service.id
    return replace(service, extra=extra)


def _with_session_peers(
    core: Core, source: Host, service_ids: Iterable[str], check_ids: Iterable[str] = ()
) -> tuple[list[Service], list[Check]]:
    """Return these services and host checks, plus those that can move and share a session with them."""
    services = {service_id: source.services[service_id] for service_id in service_ids}
    named = filter(None, map(source.checks.get, check_ids))
    host_checks = {check.id: check for check in named if is_portable(source, check)}
    pending = [tuple(host_checks.values()), *map(source.checks_of, services)]
    while pending:
        for check in pending.pop():
            for session in core.sessions.leaning_on(source.node.name, check.id):
                for other in filter(None, map(source.checks.get, session.check_ids())):
                    service = source.services.get(other.service_id)
                    if service is not None and service.address and service.id not in services:
                        services[service.id] = service
                        pending.append(source.checks_of(service.id))
                    elif is_portable(source, other) and other.id not in host_checks:
                        host_checks[other.id] = other
                        pending.append((other,))
    return list(services.values()), list(host_checks.values())


def settle_host_check(core: Core, changes: Changes, target: Host, check: Check) -> None:
    """Before a host check is registered, move the records that it replaces to its place, with their sessions.

    So it exists only once, even if two members receive the registration at the same time.
    """
    for stored in replaced_checks(core.catalog, check):
        if (stored.node, stored.id) != (target.node.name, check.id):
            _move_host_check(core, changes, stored, target)
            ids = {stored.id: check.id}
            if stored.node != target.node.name:
                _move_sessions(core, changes, stored.node, target, ids)
                continue
            # Only the ID has changed, so a session keeps its other checks too.
            for session in list(core.sessions.leaning_on(stored.node, stored.id)):
                core.sessions.drop(changes, session)
                core.sessions.put(
                    changes, replace(session.moved(stored.node, ids), modify_index=changes.index)
                )


def _move_host_check(core: Core, changes: Changes, check: Check, target: Host) -> None:
    """Store a check as a host check on the target. It keeps its status."""
    source = core.catalog.hosts[fold(check.node)]
    since = source.since.get(check.id)
    core.catalog.drop_check(changes, source, check)
    moved = check if host_of(check) else as_host_check(check, check_source(check))
    core.catalog.put_check(changes, target, replace(moved, node=target.node.name, modify_index=changes.index))
    if since is not None:
        target.note_since(moved.id, since)


def _is_settled(core: Core, host: Host, service: Service, checks: Sequence[Check]) -> bool:
    """Return whether the registration conflicts with no other record.

    This is the common case: most services are new, or are registered again through the same node.
    """
    services = core.catalog.service_nodes
    places = core.catalog.check_nodes
    found = host.services.get(service.id)
    service_id = service.id
    if MARK in service_id:
        return False
    is_same_address = found is not None and found.address == service.address
    is_alone = is_same_address and services.unique_node(service_id) is not None
    if not is_alone and services.like(service_id):
        return False
    for check in checks:
        stored = host.checks.get(check.id)
        if (stored is None or stored.service_id != service_id) and places.like(check.id):
            return False
    return True


def _is_at(record: Service, host: Host, service: Service) -> bool:
    return (fold(record.node), record.id) == (fold(host.node.name), service.id)


def _service_id(host: Host, service: Service, *, exists: bool) -> str:
    """Return the ID under which the node stores the instance.

    As with a Consul agent, an instance with an existing ID and a new address replaces the old one. The exceptions:
    either of the two was registered by its own host, or the new one already exists on another node.
    """
    service_id = service.id
    place = place_of(host, service)
    while (other := host.services.get(service_id)) is not None and place_of(host, other) != place:
        if not (exists or OWN_HOST in (other.extra or ()) or OWN_HOST in (service.extra or ())):
            break
        service_id += ending_of(host, service)
    return service_id


def stored_check_id(host: Host, name: str, service: Service, *, may_replace: bool) -> str:
    """Return the ID under which the node stores a check. With `may_replace`, it may replace one at the same address."""
    ending = ending_of(host, service)
    own = host.checks_of(service.id)
    # The checks are sorted, and only the name itself or the name with endings can match.
    for prefix in (name, name + ending):
        at = bisect_left(own, prefix, key=lambda check: check.id)
        while at < len(own) and own[at].id.startswith(prefix):
            if _strip_suffix(own[at].id, ending) == name:
                return own[at].id
            if prefix == name:
                break
            at += 1
    check_id = name
    while (other := host.checks.get(check_id)) is not None:
        owner = host.services.get(other.service_id)
        is_same_place = (
            not service.address if owner is None else place_of(host, owner) == place_of(host, service)
        )
        if may_replace and is_same_place:
            break
        check_id += ending
    return check_id


def _with_ids(host: Host, command: Register, service: Service | None) -> Register:
    """Return the registration with the IDs that the node uses. `service` is its service, with the ID there."""
    ids: dict[str, str] = {}
    checks: list[Check] = []
    for check in command.checks:
        is_own = command.service is not None and check.service_id == command.service.id
        owner = service if is_own else host.services.get(check.service_id)
        if owner is not None:
            ids[check.id] = stored_check_id(host, check.id, owner, may_replace=True)
            check = replace(check, id=ids[check.id], service_id=owner.id)
        checks.append(check)
    keep_status = tuple(ids.get(check_id, check_id) for check_id in command.keep_status)
    return replace(command, service=service, checks=tuple(checks), keep_status=keep_status)


def _move(
    core: Core,
    changes: Changes,
    service: Service,
    name: str,
    target: Host,
    service_id: str,
    replacement: Service | None = None,
) -> dict[str, str]:
    """Move a service, which clients know as `name`, with its checks. Return the new check IDs by old ID.

    The checks keep their status. Records that the target already has of the same instance are kept. `replacement` is
    stored instead of the service.
    """
    catalog = core.catalog
    source = catalog.hosts[fold(service.node)]
    checks = [check for check in source.checks_of(service.id) if not check.id.startswith(MEMBER_ABSENT)]
    since = {check.id: source.since[check.id] for check in checks if check.id in source.since}
    catalog.drop_service(changes, source, service)
    here = replace(replacement or service, id=service_id, node=target.node.name, modify_index=changes.index)
    if service_id not in target.services:
        catalog.put_service(changes, target, here)
    previous = service.id.removeprefix(name) if service.id.startswith(name) else ""
    moved: dict[str, str] = {}
    for check in checks:
        check_name = _strip_suffix(_strip_suffix(check.id, ending_of(source, service)), previous)
        check_id = moved[check.id] = stored_check_id(target, check_name, here, may_replace=False)
        if check_id not in target.checks:
            moved_check = replace(check, id=check_id, service_id=service_id, node=here.node)
            catalog.put_check(changes, target, replace(moved_check, modify_index=changes.index))
            if check.id in since:
                target.note_since(check_id, since[check.id])
    return moved


def _strip_suffix(record_id: str, ending: str) -> str:
    """Remove every repetition of a suffix from an ID."""
    while ending and record_id.endswith(ending):
        record_id = record_id.removesuffix(ending)
    return record_id


def _is_bound(core: Core, service: Service, target: Host) -> bool:
    """Return whether a session depends on a check of the service, and on something that does not move with it."""
    checks = {check.id for check in core.catalog.hosts[fold(service.node)].checks_of(service.id)}
    health = target.checks.get(SERF_HEALTH)
    target_checks = checks | ({SERF_HEALTH} if health is not None and health.status != "critical" else set())
    return any(
        not target_checks.issuperset(session.check_ids())
        for check_id in checks
        for session in core.sessions.leaning_on(service.node, check_id)
    )


def _move_sessions(core: Core, changes: Changes, source: str, target: Host, moved: Mapping[str, str]) -> None:
    """Move the sessions that depend on moved checks to the target node.

    A session that also depends on a check that stayed behind, or on a failing one, is left to be invalidated.
    """
    ids = {SERF_HEALTH: SERF_HEALTH, **moved}
    found = {one.id: one for check_id in moved for one in core.sessions.leaning_on(source, check_id)}
    for _, session in sorted(found.items()):
        needed = [ids.get(check_id) for check_id in session.check_ids()]
        target_checks = [target.checks.get(check_id) for check_id in needed if check_id is not None]
        none_fails = all(check and check.status != "critical" for check in target_checks)
        if len(target_checks) == len(needed) and none_fails:
            core.sessions.drop(changes, session)
            core.sessions.put(
                changes, replace(session.moved(target.node.name, ids), modify_index=changes.index)
            )
