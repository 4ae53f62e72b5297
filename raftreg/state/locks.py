"""Applies the commands on sessions and locks, and invalidates sessions.

A command either raises Refused before it changes anything, or is applied completely. Sessions that lose their node or
one of their checks are invalidated by the same command, so no state has a session without them.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.model import Session
from raftreg.state.changes import Changes
from raftreg.state.commands import (
    KVLock,
    KVUnlock,
    LockDelaysEnd,
    SessionCreate,
    SessionDestroy,
    SessionExpire,
)
from raftreg.state.host import Host
from raftreg.state.tables import Core
from raftreg.state.tombstones import as_name

LOCK_DELAY_NS_MAX: Final = 60 * 1_000_000_000
_UUID_LENGTH: Final = 36
_HEX: Final = frozenset("0123456789abcdefABCDEF")


def lookup_error(session_id: str) -> str | None:
    """Return Consul's error message for a malformed session ID, or None for a valid one."""
    message = None
    digits = session_id.replace("-", "")
    bad_char = next((character for character in digits if character not in _HEX), None)
    if len(session_id.encode("utf-8", "surrogateescape")) != _UUID_LENGTH:
        message = "UUID must be 36 characters"
    elif session_id.count("-") > 4:
        message = f'UUID should have maximum of 4 "-"; got {session_id.count("-")}'
    elif len(digits) % 2:
        message = "Input (without hyphens) must be even length"
    elif bad_char is not None:
        message = f"Invalid UUID: encoding/hex: invalid byte: U+{ord(bad_char):04X} '{bad_char}'"
    return None if message is None else f"failed session lookup: index error: {message}"


def create(core: Core, changes: Changes, command: SessionCreate) -> str:
    """Create a session and return its ID. Raises Refused if its node is missing, or a check is missing or critical.

    Checks of type `session` that name the session may be critical, because they pass from now on.
    """
    session = command.session
    if core.sessions.get(session.id) is not None:
        raise Refused(500, f'session id "{session.id}" is taken')
    host = core.catalog.host(session.node)
    if host is None:
        raise Refused(500, "Missing node registration")
    for check_id in session.check_ids():
        check = host.checks.get(check_id)
        if check is None:
            raise Refused(500, f"Missing check '{check_id}' registration")
        if check.status == "critical" and check_id not in host.session_checks.get(session.name, ()):
            raise Refused(500, f"Check '{check_id}' is in critical state")
    index = changes.index
    core.sessions.put(changes, replace(session, create_index=index, modify_index=index))
    _update_checks(core, changes, host, session.name, "passing", f"Session '{session.id}' in force")
    return session.id


def destroy(core: Core, changes: Changes, command: SessionDestroy) -> bool:
    """Destroy a session. Succeeds even if it does not exist."""
    session = core.sessions.get(command.session)
    if session is not None:
        _end(core, changes, session)
    return True


def keep(core: Core, changes: Changes) -> int:
    """From now on, accept only the expiries that carry this command's index."""
    core.sessions.keeper = changes.index
    return changes.index


def expire(core: Core, changes: Changes, command: SessionExpire) -> bool:
    """Invalidate a session. Return False if it does not exist, or if another leader has taken over the TTLs."""
    session = core.sessions.get(command.session)
    if session is None or command.keeper != core.sessions.keeper:
        return False
    _end(core, changes, session)
    return True


def invalidate_sessions(core: Core, changes: Changes) -> None:
    """Invalidate the sessions that depend on nodes and checks that the command has removed or turned critical."""
    # The list grows during the loop if an ended session fails checks of type `session`.
    for node_name, check_id in changes.lost:
        if sessions := core.sessions.leaning_on(node_name, check_id):
            _end(core, changes, *sessions)
    changes.lost.clear()


def lock(core: Core, changes: Changes, command: KVLock) -> bool:
    """Acquire a lock. Return False if another session holds it or a lock delay is in effect.

    Raises Refused if the session does not exist.
    """
    if as_name(command.key) in core.sessions.delays:
        return False
    if core.sessions.get(command.session) is None:
        raise Refused(500, f'invalid session "{command.session}"')
    return core.kv.lock(changes, command)


def unlock(core: Core, changes: Changes, command: KVUnlock) -> bool:
    """Release a lock. Return False if the session does not hold it."""
    return core.kv.unlock(changes, command)


def end_delays(core: Core, changes: Changes, command: LockDelaysEnd) -> int:
    """End lock delays, except those that have restarted since. Return how many ended."""
    ended = 0
    for key, index in command.delays:
        name = as_name(key)
        delay = core.sessions.delays.get(name)
        if delay is not None and delay.index == index:
            core.sessions.end_delay(changes, name)
            ended += 1
    return ended


def _end(core: Core, changes: Changes, *sessions: Session) -> None:
    """Remove the sessions with their locks and prepared queries."""
    core.sessions.drop_all(changes, sessions)
    releasing: dict[int, list[str]] = defaultdict(list)  # by their lock delay
    for session in sessions:
        core.prepared.end_session(changes, session.id)
        if session.id not in core.kv.held:
            continue
        if session.behavior == "delete":  # one after the other, which is the order of their tombstones
            lock_keys = core.kv.end_locks(changes, session.id, delete=True)
            _begin_lock_delay(core, changes, lock_keys, session.lock_delay_ns)
        else:
            releasing[session.lock_delay_ns].append(session.id)
    for delay_ns, ids in releasing.items():
        _begin_lock_delay(core, changes, core.kv.end_locks(changes, *ids, delete=False), delay_ns)
    fail_session_checks(core, changes, sessions)


def fail_session_checks(core: Core, changes: Changes, ended: Sequence[Session]) -> None:
    """Fail the checks of type `session` for which no session remains. All ended sessions were on one node."""
    host = core.catalog.host(ended[0].node)
    if host is None or not host.session_checks:
        return
    last = {session.name: session.id for session in ended if session.name in host.session_checks}
    remaining = {session.name for session in core.sessions.on_node(host.node.name)} if last else ()
    for name, session_id in last.items():
        if name not in remaining:
            _update_checks(core, changes, host, name, "critical", f"Session '{session_id}' is invalid")


def _update_checks(core: Core, changes: Changes, host: Host, name: str, status: str, output: str) -> None:
    for check_id in sorted(host.session_checks.get(name, ())):
        check = replace(host.checks[check_id], status=status, output=output, modify_index=changes.index)
        core.catalog.put_check(changes, host, check)


def _begin_lock_delay(core: Core, changes: Changes, names: list[bytes], delay_ns: int) -> None:
    if delay_ns > 0:
        core.sessions.begin_delays(changes, names, min(delay_ns, LOCK_DELAY_NS_MAX))
