"""`raftreg lock` runs a command while it holds a lock."""

import base64
import os
import sys
import threading
from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Any, Final

import click

from raftreg.cli.common import output
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import datacenter, http_address
from raftreg.cli.common.outages import CommandWatchState
from raftreg.cli.common.transport import Client, CommandFailed, NotServing, Unreachable, call_with_timeout
from raftreg.cli.common.typos import warn_about_keys
from raftreg.cli.supervisor import process_group
from raftreg.cli.supervisor.child import supervise
from raftreg.cli.supervisor.signals import first_stop_deferred, reap_orphans_as_pid_1
from raftreg.client.keys.lock_keys import (
    RENEWALS_PER_TTL,
    RETRY_S,
    SEMAPHORE_FLAG,
    VALID_TTL_RATIO,
    WATCH_S,
    WATCH_TIMEOUT_S,
    acquire_error,
    acquire_operations,
    is_only_a_lock,
    release_operations,
    semaphore_conflict,
    too_large_to_lock,
)
from raftreg.client.records import Entry
from raftreg.clock import SystemClock
from raftreg.formats.durations import parse_duration

KEY_NAME: Final = ".lock"
POLL_S: Final = 1.0  # between attempts during the lock delay of a previous holder
BLOCK_S: Final = 10.0
_SILENT_S: Final = 2 * BLOCK_S  # without a response for this long, it is an outage
GRACE_S: Final = process_group.GRACE_S
EXIT_LOST: Final = 1
_CLEANUP_S: Final = 2.0  # timeout for ending a session that holds no lock, as the node may hang


class _LockCommand(click.Command):
    """Finds where COMMAND begins if there is no `--` before it, so that COMMAND keeps its options."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        takes_value = {
            name: not option.is_flag
            for option in self.get_params(ctx)
            if isinstance(option, click.Option)
            for name in (*option.opts, *option.secondary_opts)
        }
        options: list[str] = []
        arguments: list[str] = []  # PREFIX and COMMAND
        words = iter(args)
        for word in words:
            name, equals, _ = word.partition("=")
            is_after_command = len(arguments) > 1
            # Scripts rely on our long options after COMMAND. A --dc there is meant for another raftreg command.
            may_follow_command = name in takes_value and name not in ("--dc", *ctx.help_option_names)
            if word == "--":
                arguments.extend(words)
            elif not word.startswith("-") or (is_after_command and not may_follow_command):
                arguments.append(word)
            else:
                options.append(word)
                if takes_value.get(name) and not equals:
                    value = next(words, None)
                    if value is None:
                        # Click reports the missing value, or completes it.
                        return super().parse_args(ctx, options)
                    options.append(value)
                if is_after_command and not ctx.resilient_parsing:
                    output.warn(
                        f"{name} is taken as an option of `raftreg lock`, not of {arguments[1]}. "
                        "Put `--` between the options of `raftreg lock` and the command."
                    )
        return super().parse_args(ctx, [*options, "--", *arguments])


@click.command(
    cls=_LockCommand,
    short_help="Run a command while holding a distributed lock.",
)
@click.argument("prefix")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
@click.option(
    "--ttl",
    default="15s",
    metavar="DURATION",
    help="Session TTL: how long the lock outlives a crashed holder.  [15s]",
)
@click.option(
    "--timeout", metavar="DURATION", help="How long to wait for the lock; 0s does not wait.  [no limit]"
)
@click.option(
    "--name", default="", metavar="TEXT", help="Name of the session, shown by raftreg session list."
)
@datacenter
@http_address
def lock(
    prefix: str, command: tuple[str, ...], ttl: str, timeout: str | None, name: str, http_addr: str | None
) -> None:
    """Acquire the lock at PREFIX, run COMMAND, and release the lock. Exits with the exit code of COMMAND.

    If the lock is lost or cannot be renewed within --ttl, COMMAND and its child processes get SIGTERM, and SIGKILL
    5 s later.

    COMMAND gets RAFTREG_LOCK_KEY, RAFTREG_LOCK_INDEX (the number of acquisitions) and RAFTREG_FENCING_TOKEN. The
    fencing token increases with every holder: pass it to the protected resource, which should reject smaller ones.

    \b
      raftreg lock jobs/nightly -- ./nightly.sh --all
      raftreg lock jobs/nightly --timeout 0s -- ./nightly.sh
    """
    for word in (prefix, command[0]):
        if word.startswith("-"):
            raise click.NoSuchOption(word.partition("=")[0], ctx=click.get_current_context())
    key = f"{prefix.rstrip('/')}/{KEY_NAME}"
    warn_about_keys([key])
    ttl_s = _seconds(ttl, "--ttl")
    if ttl_s <= 0:
        raise CommandFailed("--ttl must be at least 10s")
    reap_orphans_as_pid_1()
    held = SessionLock(client_for(http_addr), key, ttl_s)
    held.create(name or f"raftreg lock {prefix}", ttl)
    try:
        held.acquire(None if timeout is None else _seconds(timeout, "--timeout"))
        code = held.run(command)
    finally:
        # Without the release, the next holder would wait for the TTL and the lock delay.
        with first_stop_deferred():
            held.give_back()
    sys.exit(code)


class _UnusableKey(CommandFailed):
    """The key cannot be locked, so waiting would not help."""


class LockTaken(CommandFailed):
    """Another session holds the lock."""

    def __init__(self, text: str, holder: str) -> None:
        super().__init__(text)
        self.holder = holder  # session ID, or ""


class SessionLock:
    """A lock held through a session that is renewed in the background."""

    def __init__(
        self,
        client: Client,
        key: str,
        ttl_s: float,
        renewal_s: float | None = None,
        state: CommandWatchState | None = None,
    ) -> None:
        """`renewal_s` is the session renewal interval, by default a fraction of the TTL.

        Outages are reported to `state`. A caller that replaces a lost lock passes it, so that an outage gets its end.
        """
        self._client = client
        self._key = key
        self._ttl_s = ttl_s
        self._renewal_s = renewal_s or ttl_s / RENEWALS_PER_TTL
        self._clock = SystemClock()
        self._ended = threading.Event()
        self._why_lost = ""
        # When the last successful renewal was sent, and when a node last showed the key as held.
        self._renewed_at = self._seen_at = inf
        self._state = state or CommandWatchState(f'lock "{key}"')
        # The steps that failed last time. Renewals and reads run in different threads, and share one outage.
        self._failing: set[str] = set()
        self._reporting = threading.Lock()
        self._definition: dict[str, object] = {}
        self._has_read_key = False  # From then on, a rejection may only be the rotation of the token.
        self._read_at = self._clock.now()  # when a read of the key last returned
        self._session = ""
        self._environ: dict[str, str] = {}

    @property
    def token(self) -> int:
        """The fencing token: the index at which the lock was acquired."""
        return int(self._environ["RAFTREG_FENCING_TOKEN"])

    @property
    def is_lost(self) -> bool:
        """Whether another holder may have the lock now."""
        return self._remaining_s() <= 0

    def _remaining_s(self) -> float:
        """Return how many more seconds the lock is guaranteed to be held. Once lost, it stays lost."""
        left_s = min(self._renewed_at, self._seen_at) + self._ttl_s * VALID_TTL_RATIO - self._clock.now()
        if left_s <= 0:
            self._mark_lost("it could not be renewed and verified within its TTL")
        return 0.0 if self._why_lost else left_s

    def _mark_lost(self, why: str) -> None:
        self._why_lost = self._why_lost or why

    def create(self, name: str, ttl: str, lock_delay: str = "15s") -> None:
        """Create a session with a TTL and no checks, and start renewing it in a thread."""
        self._definition = {"Name": name, "TTL": ttl, "LockDelay": lock_delay, "Checks": []}
        self._open_session()
        self._client.stop_reporting_elections()
        threading.Thread(target=self._keep_alive, name="renewals", daemon=True).start()
        threading.Thread(target=self._report_silence, name="lock silence", daemon=True).start()

    def _open_session(self) -> None:
        sent_at = self._clock.now()
        self._session = str(self._client.put("/v1/session/create", self._definition).table("ID")["ID"])
        self._renewed_at = sent_at
        if self._clock.now() - sent_at > self._renewal_s:
            # The request waited for a leader, which may have used up most of the TTL.
            self._renew()
        self._why_lost = ""
        self._report("renewal", None)

    def acquire(self, timeout_s: float | None) -> None:
        """Wait for the lock, also through an outage, then watch its key in a thread.

        At the timeout, raises LockTaken or the error of the outage. Raises CommandFailed if the first attempt is
        rejected, or if the key cannot be used as a lock.
        """
        deadline = inf if timeout_s is None else self._clock.now() + timeout_s
        while not self._environ:
            try:
                self._acquire_or_wait(deadline)
            except (LockTaken, _UnusableKey):
                raise
            except CommandFailed as failure:
                may_pass = self._has_read_key or isinstance(failure, Unreachable | NotServing)
                if not may_pass or self._clock.now() >= deadline:
                    raise
                self._report("read", failure)
                self._ended.wait(POLL_S)

    def _acquire_or_wait(self, deadline: float) -> None:
        if self.is_lost:
            # Nothing has relied on the session yet, so another one can take its place.
            self._open_session()
        entry, index = self._try()
        self._has_read_key = True
        self._report("read", None)
        if entry is not None and entry.get("Session") == self._session:
            if self.is_lost:
                # The request outlasted the session. A release spares the next session the lock delay.
                self._release_key()
                return
            self._environ = {
                "RAFTREG_LOCK_KEY": self._key,
                "RAFTREG_LOCK_INDEX": str(entry["LockIndex"]),
                "RAFTREG_FENCING_TOKEN": str(entry["ModifyIndex"]),
            }
            self._seen_at = self._clock.now()
            threading.Thread(target=self._watch, args=(index,), name="lock watch", daemon=True).start()
            return
        left_s = min(BLOCK_S, deadline - self._clock.now())
        if left_s <= 0:
            holder = "" if entry is None else str(entry.get("Session", ""))
            value = "" if entry is None else f", held by session {holder or 'of an earlier holder'}"
            raise LockTaken(f'timed out waiting for the lock "{self._key}"{value}', holder)
        if entry is not None and "Session" in entry:
            # A blocking query is not hedged, so a frozen node would hold it for the client's whole timeout.
            call_with_timeout(left_s + POLL_S, partial(self._wait_for_change, index, left_s))
        else:
            self._ended.wait(min(POLL_S, left_s))

    def _wait_for_change(self, index: int, wait_s: float) -> None:
        """Wait until the key may have changed. If a failure lasts, the next read of the key reports it."""
        try:
            self._entry(index=index, wait_s=wait_s)
        except CommandFailed:
            self._ended.wait(min(POLL_S, wait_s))

    def _try(self) -> tuple[dict[str, Any] | None, int]:
        """Acquire the key if it is free. Return its resulting entry and index."""
        entry, index = self._entry()
        if entry is not None and entry["Flags"] == SEMAPHORE_FLAG:
            raise _UnusableKey(semaphore_conflict(self._key))
        if entry is not None and "Session" in entry:
            return entry, index
        data = None if entry is None or is_only_a_lock(_decoded(entry)) else _decoded(entry)
        operations = acquire_operations(self._key, self._session, index, data)
        response = self._client.put("/v1/txn", operations, accept=(200, 409, 413))
        if response.status == 413:
            raise _UnusableKey(too_large_to_lock(self._key))
        if response.status == 409 and (
            problem := acquire_error(self._key, response.table("Errors")["Errors"])
        ):
            raise _UnusableKey(problem)
        return self._entry()

    def run(self, command: Sequence[str]) -> int:
        """Run the command and return its exit code. If the lock is lost, terminate it and raise CommandFailed."""
        if self.is_lost:
            raise CommandFailed(
                f'the lock "{self._key}" was lost before the command started: {self._why_lost}'
            )
        try:
            code = supervise(command, os.environ | self._environ, self._remaining_s)
        except OSError as error:
            raise CommandFailed(f"{command[0]} cannot be run: {error.strerror}") from None
        if code is None:
            raise CommandFailed(
                f'the lock "{self._key}" was lost, so the command was terminated: {self._why_lost}'
            )
        return code

    def give_back(self) -> None:
        """Release the lock and destroy the session. If no node responds, the lock expires with the TTL."""
        self._ended.set()
        if self.is_lost or not self._environ:
            call_with_timeout(_CLEANUP_S, self._release)
        else:
            self._release()

    def _release(self) -> None:
        try:
            if self._environ:
                self._release_key()
            self._client.call("PUT", f"/v1/session/destroy/{self._session}")
        except CommandFailed as error:
            if self._environ and not self.is_lost:
                output.warn(f"the lock will expire with its TTL: {error}")

    def _release_key(self) -> None:
        """Unlock the key. If that fails, the end of the session unlocks it too, but with a lock delay."""
        entry, _ = self._entry()
        if entry is not None and entry.get("Session") == self._session:
            self._client.put("/v1/txn", release_operations(_decoded(entry)), accept=(200, 409, 413))

    def _entry(self, *, index: int = 0, wait_s: float = 0.0) -> tuple[dict[str, Any] | None, int]:
        """Return the key's entry and ModifyIndex, or (None, 0). With `index`, this is a blocking query."""
        parameters = {"index": index, "wait": f"{wait_s:.3f}s"} if index else {}
        response = self._client.call("GET", f"/v1/kv/{self._key}", parameters, accept=(200, 404))
        rows = response.rows() if response.status == 200 else []
        self._read_at = self._clock.now()
        return (rows[0], int(rows[0]["ModifyIndex"])) if rows else (None, 0)

    def _keep_alive(self) -> None:
        """Renew the session unless it is lost. A hung request does not delay the next one."""
        while not self._ended.wait(max(RETRY_S, self._renewed_at + self._renewal_s - self._clock.now())):
            if not self.is_lost:
                call_with_timeout(self._ttl_s / RENEWALS_PER_TTL, self._renew)

    def _report_silence(self) -> None:
        """Report requests that hang, which fail only after the timeout of each node."""
        while not self._ended.wait(POLL_S):
            if self._failing or self.is_lost:
                continue
            now = self._clock.now()
            if now - self._renewed_at > self._ttl_s / 2:
                self._report("renewal", Unreachable("No node has renewed its session for half of the TTL"))
            elif now - self._read_at > _SILENT_S:
                self._report("read", Unreachable(f"No node has responded for {_SILENT_S:g} s"))

    def _renew(self) -> None:
        session = self._session
        sent_at = self._clock.now()
        try:
            status = self._client.call("PUT", f"/v1/session/renew/{session}", accept=(200, 404)).status
        except CommandFailed as error:
            # A request that hung may end after a later one has succeeded.
            if sent_at >= self._renewed_at:
                self._report("renewal", error)
            return
        if session != self._session:
            return
        if status == 404:
            self._mark_lost("its session has ended")
        else:
            self._renewed_at = max(self._renewed_at, sent_at)
            self._report("renewal", None)

    def _watch(self, index: int) -> None:
        """Watch the key until the lock is released or lost. After an error, a non-blocking read allows failover."""
        while not self._ended.is_set() and not self.is_lost:
            began = self._clock.now()
            previous = index
            index = call_with_timeout(WATCH_TIMEOUT_S, partial(self._verify, index)) or 0
            if index in (0, previous):
                self._ended.wait(max(0.0, began + RETRY_S - self._clock.now()))

    def _verify(self, index: int) -> int:
        """Check that the session still holds the key. Return the index of the key, or 0 after a failure."""
        try:
            entry, index = self._entry(index=index, wait_s=WATCH_S)
        except CommandFailed as error:
            self._report("read", error)
            return 0
        if entry is None:
            self._mark_lost("its key was deleted")
        elif entry.get("Session") != self._session:
            self._mark_lost("another session holds it" if "Session" in entry else "it was released")
        else:
            self._seen_at = self._clock.now()
            self._report("read", None)
        return index

    def _report(self, step: str, failure: CommandFailed | None) -> None:
        """Record the result of a step. An outage lasts until every step works again."""
        with self._reporting:
            if self._ended.is_set():
                return
            if failure is not None:
                self._failing.add(step)
                self._state.fail(failure)
                return
            self._failing.discard(step)
            if self._has_read_key and not self._failing and not self.is_lost:
                self._state.confirm()


def _decoded(row: dict[str, Any]) -> Entry:
    value = base64.b64decode(row["Value"] or "")
    return Entry(row["Key"], value, row["ModifyIndex"], flags=row["Flags"], session=row.get("Session"))


def _seconds(text: str, option: str) -> float:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise CommandFailed(f"{option}: {error}") from None
