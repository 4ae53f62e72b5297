"""`raftreg events`: streams state changes to the terminal, a webhook or a command."""

import base64
import http.client
import json
import os
import queue
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, Final
from urllib.parse import quote, unquote, urlsplit

import click

from raftreg.cli.common import output
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address
from raftreg.cli.common.outages import CommandWatchState
from raftreg.cli.common.transport import Client, CommandFailed, CommandResponse, Forbidden
from raftreg.cli.kv.lock import LockTaken, SessionLock
from raftreg.cli.supervisor.child import run_handler
from raftreg.cli.supervisor.signals import reap_orphans_as_pid_1
from raftreg.client.process.threads import SIGNAL_CHECK_S
from raftreg.clock import SystemClock
from raftreg.errors import ConfigError

# --- Delivery for `--post` and `--exec`

Message = tuple[str, dict[str, Any]]  # event type and data

# Key prefix of the feeds' locks and positions. Changes under it are never delivered.
FEEDS: Final = "raftreg/feeds/"
# The minimum session TTL. For faster failover, senders renew every _RENEWAL_S, and a waiting sender destroys a session
# that was not renewed for _HOLDER_TIMEOUT_S.
_TTL_S: Final = 10.0
_RENEWAL_S: Final = 0.5
_HOLDER_TIMEOUT_S: Final = 3.0
_SAVE_INTERVAL_S: Final = 1.0  # minimum interval between position saves
_SAVE_LAG_MAX: Final = 10_000  # save a position this far behind even if nothing was sent
_RESPONSE_TIMEOUT_S: Final = 30.0
_FEED_PAUSE_S: Final = 0.1  # initial retry backoff; doubles each time
_PAUSE_MAX_S: Final = 5.0
_DEBOUNCE_S: Final = 0.1  # a burst ends after this long without changes
_BURST_S: Final = 2.0  # maximum length of a burst
_RESET: Final = (
    "the event stream was reset: reload all state. Changes are missing after a restore, a replaced cluster, "
    "a change of the token's permissions, or a long outage."
)
_TYPES: Final = {"change": "raftreg.change", "reset": "raftreg.reset"}


def _deliverable(event: str, data: dict[str, Any]) -> dict[str, Any] | None:
    """Return the event's data without changes to the feeds' own keys, or None if there is nothing to deliver."""
    if event == "reset":
        return data
    if event != "change":
        return None
    changes = [one for one in data["Changes"] if not str(one.get("Key", "")).startswith(FEEDS)]
    return {**data, "Changes": changes} if changes else None


# --- Webhook


class Webhook:
    """Delivers events to a URL over one persistent connection."""

    def __init__(self, url: str) -> None:
        """Raises ConfigError unless `url` is an HTTP or HTTPS URL."""
        try:
            parts = urlsplit(url)
            port = parts.port
            (parts.hostname or "").encode("idna")
        except ValueError:
            parts = urlsplit("")
            port = None
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ConfigError(f'--post: expected a URL such as http://HOST:PORT/PATH, got "{url}"')
        kind = http.client.HTTPSConnection if parts.scheme == "https" else http.client.HTTPConnection
        self._connection = kind(parts.hostname, port, timeout=_RESPONSE_TIMEOUT_S)
        query = f"?{parts.query}" if parts.query else ""
        self._target = quote((parts.path or "/") + query, safe="/%?&=+:;,@!$'()*~")
        self._headers = {"Content-Type": "application/cloudevents+json"}
        if parts.username is not None:
            user = f"{unquote(parts.username)}:{unquote(parts.password or '')}".encode()
            self._headers["Authorization"] = f"Basic {base64.b64encode(user).decode()}"
        self.name = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"

    def deliver(self, body: bytes, is_wanted: Callable[[], bool]) -> bool:
        """Send one event, retrying until it is accepted. Return False if `is_wanted` becomes false first."""
        pause_s = 0.0
        last_error = ""
        while is_wanted():
            why = self._send(body)
            if not why:
                if last_error:
                    output.warn(f"{self.name} has recovered.")
                return True
            # The first retry is silent, because the server may just have closed an idle connection.
            if pause_s and why != last_error:
                last_error = why
                output.warn(f"{self.name} {why}; retrying")
            threading.Event().wait(pause_s)
            pause_s = min(max(2 * pause_s, _FEED_PAUSE_S), _PAUSE_MAX_S)
        return False

    def _send(self, body: bytes) -> str:
        """POST one event. Return the error, or "" on success."""
        try:
            self._connection.request("POST", self._target, body, self._headers)
            response = self._connection.getresponse()
            response.read()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            return f"is unreachable: {str(error) or type(error).__name__}"
        return "" if 200 <= response.status < 300 else f"returned {response.status} {response.reason}"


class Feed:
    """A named webhook feed. A lock allows one sender at a time, and the delivery position is stored in a key."""

    def __init__(self, client: Client, name: str) -> None:
        """Raises ConfigError for a name that cannot be part of a key."""
        if not name or "/" in name:
            raise ConfigError(f'--name: expected a non-empty name without a slash, got "{name}"')
        self.name = name
        self._client = client
        self._clock = SystemClock()
        self._path = f"/v1/kv/{FEEDS}{name}/position"
        self._held: SessionLock | None = None
        self._position = 0
        self._saved_position = 0
        self._saved_at = float("-inf")
        self._has_changes = False
        self.is_waiting = False  # for the lock
        self.has_stood_by = False  # while another sender had the lock
        self.had_position = False  # seen while standing by
        self.state = CommandWatchState(f"feed {name}")  # The lock reports to it, and ends its outages.

    def take(self) -> tuple[int | None, int]:
        """Wait for the feed's lock. Return the stored position (None for a new feed) and the current index."""
        held = SessionLock(self._client, f"{FEEDS}{self.name}/.lock", _TTL_S, _RENEWAL_S, self.state)
        # No lock delay: overlapping senders may duplicate events, but never reorder them.
        held.create(f"raftreg events --name {self.name}", f"{_TTL_S:g}s", lock_delay="0s")
        self._held = held
        self.is_waiting = True
        while True:
            try:
                held.acquire(_RENEWAL_S)
                break
            except LockTaken as taken:
                self._end_if_silent(taken.holder)
                self.has_stood_by = True
                self.had_position = self.had_position or self._read_position().status == 200
        self.is_waiting = False
        response = self._read_position()
        if response.status == 404:
            return None, held.token
        if not response.body.isdigit():
            raise ConfigError(f"the key {FEEDS}{self.name}/position is not a number: delete it to start over")
        self._position = self._saved_position = int(response.body)
        return self._saved_position, held.token

    def _read_position(self) -> CommandResponse:
        return self._client.call("GET", self._path, {"raw": True}, accept=(200, 404))

    def _end_if_silent(self, holder: str) -> None:
        """Destroy the lock holder's session if it has stopped renewing. If it is alive, some events are duplicated."""
        if not holder:
            return
        for session in self._client.get("/v1/raftreg/sessions", {"id": holder}).rows():
            if session["Left"] is not None and session["Left"] < _TTL_S - _HOLDER_TIMEOUT_S:
                self._client.call("PUT", f"/v1/session/destroy/{holder}")

    def is_held(self) -> bool:
        """Return whether this sender still holds the lock."""
        return self._held is not None and not self._held.is_lost

    def reach(self, index: int, *, is_news: bool) -> None:
        """Record that everything up to `index` was delivered, and save the position periodically."""
        self._position = index
        self._has_changes |= is_news
        is_due = self._has_changes or index - self._saved_position > _SAVE_LAG_MAX
        if is_due and self._clock.now() - self._saved_at >= _SAVE_INTERVAL_S:
            self._save()

    def give_back(self) -> None:
        """Save the position and release the lock, so that another sender can take over immediately."""
        if self._held is not None:
            # Without the lock, the position may be outdated, or an index of a cluster that was replaced.
            if self._has_changes and self.is_held():
                self._save()
            self._held.give_back()
            self._held = None

    def _save(self) -> None:
        """Save the position. Errors are ignored: at worst, the next sender repeats some events."""
        self._saved_at = self._clock.now()
        with suppress(CommandFailed):
            self._client.call("PUT", self._path, body=str(self._position).encode())
            self._saved_position = self._position
            self._has_changes = False


def post(
    client: Client, follow: Callable[[int, bool], Iterator[Message]], url: str, name: str, since: int | None
) -> None:
    """Deliver every change to the URL, in order and at least once.

    `follow(index, may_reset)` yields the messages after an index forever. `may_reset` allows a `reset` message in place
    of changes that the nodes no longer buffer.
    """
    webhook = Webhook(url)
    feed = Feed(client, name)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    has_begun = False
    may_retry = False  # A failure at the start is probably a mistake, and ends the command.
    while True:
        feed.is_waiting = False
        try:
            position, now = feed.take()
            first = position if position is not None else since if since is not None else now
            # Either the position vanished with its cluster, or it was restored from one with higher indexes.
            has_lost_position = position is None and (has_begun or feed.had_position)
            has_gap = has_lost_position or first > now
            if has_gap:
                first = now
            output.say(f"{name}: sending changes after index {first} to {webhook.name}")
            if position is None and not has_gap:
                # Save the start position, so that an early exit loses no events.
                feed.reach(first, is_news=True)
            reset: list[Message] = [("reset", {"Index": now})] if has_gap else []
            for event, data in chain(reset, follow(first, has_gap or position is not None)):
                has_begun = True
                payload = _deliverable(event, data)
                if payload is not None and not webhook.deliver(
                    _cloud_event(name, event, payload), feed.is_held
                ):
                    break
                if not feed.is_held():
                    break
                if "Index" in data:
                    feed.reach(data["Index"], is_news=payload is not None)
        except CommandFailed as failed:
            is_standby = feed.has_stood_by or (feed.is_waiting and not isinstance(failed, Forbidden))
            may_retry = may_retry or has_begun or is_standby
            if not may_retry:
                raise
            feed.state.fail(failed)
            threading.Event().wait(_PAUSE_MAX_S)
        finally:
            feed.give_back()


def _cloud_event(name: str, event: str, data: dict[str, Any]) -> bytes:
    """Encode an event in CloudEvents 1.0 structured mode."""
    envelope = {
        "specversion": "1.0",
        "id": str(data["Index"]),
        "source": f"/raftreg/{quote(name)}",
        "type": _TYPES[event],
        "datacontenttype": "application/json",
        "data": data,
    }
    if data.get("Time"):
        envelope["time"] = data["Time"]
    return json.dumps(envelope).encode()


# --- Command


def run_at_bursts(messages: Iterator[Message], command: str) -> None:
    """Run the command once per burst of changes, passing one JSON line per write on standard input.

    Changes that arrive while it runs form the next burst.
    """
    lines: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    failures: list[Exception] = []

    def read() -> None:
        try:
            for event, data in messages:
                if event == "reset":
                    output.warn(_RESET)
                payload = _deliverable(event, data)
                if payload is not None:
                    lines.put(json.dumps(payload).encode() + b"\n")
        except Exception as error:
            failures.append(error)

    # The stream is read in the background, because only the main thread can supervise the command.
    reader = threading.Thread(target=read, name="events", daemon=True)
    reader.start()
    while reader.is_alive() or not lines.empty():
        burst = _next_burst(lines)
        if burst and (code := _run_until_started(command, burst)):
            output.warn(f"the command exited with code {code}")
    if failures:
        raise failures[0]


def _next_burst(lines: "queue.SimpleQueue[bytes]") -> bytes:
    """Return the lines of one burst, or nothing if none begins soon."""
    clock = SystemClock()
    burst = []
    with suppress(queue.Empty):
        burst.append(lines.get(timeout=SIGNAL_CHECK_S))
        end = clock.now() + _BURST_S
        while (left_s := end - clock.now()) > 0:
            burst.append(lines.get(timeout=min(_DEBOUNCE_S, left_s)))
    return b"".join(burst)


def _run_until_started(command: str, changes: bytes) -> int:
    """Return the command's exit code. A shell that cannot start, as for lack of memory, is tried again."""
    state = CommandWatchState("program that --exec notifies")
    while True:
        try:
            code = run_handler(["/bin/sh", "-c", command], os.environ, changes)
        except OSError as error:
            state.fail(f"The command cannot be started: {error.strerror}")
            threading.Event().wait(_PAUSE_MAX_S)
        else:
            state.confirm()
            return code


# The first of these fields that is present identifies the record.
_NAME_FIELDS: Final = ("Key", "Under", "CheckID", "ID", "Name", "Node", "Prefix")
_OMITTED_FIELDS: Final = frozenset(
    {"Kind", "Action", "Was", "Tags", "Source", "Destination", "Allowed", *_NAME_FIELDS}
)


@click.command()
@click.option("--since", type=click.IntRange(0), metavar="N", help="Start after this index.")
@click.option(
    "--kind",
    "kinds",
    multiple=True,
    metavar="KIND",
    help="Only changes of this kind: key, service, check, node, session, ...",
)
@click.option(
    "--service", "services", multiple=True, metavar="NAME", help="Only this service and its checks."
)
@click.option("--node", "nodes", multiple=True, metavar="NAME", help="Only changes on this node.")
@click.option("--under", multiple=True, metavar="PREFIX", help="Only keys with this prefix.")
@click.option(
    "--json",
    "is_json",
    is_flag=True,
    help='Print one JSON object per write, with its index. "Reset": true means that changes are missing.',
)
@click.option(
    "--post",
    "url",
    metavar="URL",
    help="Webhook: POST each change to this URL as a CloudEvent, and retry until it succeeds.",
)
@click.option(
    "--name", metavar="NAME", help="With --post: name under which the cluster stores the delivery position."
)
@click.option(
    "--exec",
    "command",
    metavar="COMMAND",
    help="Run this shell command after each burst of changes, with the changes on standard input.",
)
@http_address
def events(
    since: int | None,
    kinds: tuple[str, ...],
    services: tuple[str, ...],
    nodes: tuple[str, ...],
    under: tuple[str, ...],
    is_json: bool,
    url: str | None,
    name: str | None,
    command: str | None,
    http_addr: str | None,
) -> None:
    """Stream all changes to the terminal, a webhook or a command.

    If a node fails, the stream resumes on the next one in --http-addr. Ctrl-C stops it.

    \b
      raftreg events --service web
      raftreg events --since 1 --under app/ --json
      raftreg events --post http://127.0.0.1:8080/changes --name mirror
      raftreg events --service web --exec 'nginx -s reload'
    """
    if (url is None) != (name is None):
        raise ConfigError("--post and --name must be used together: --post URL --name NAME")
    if command is not None and url is not None:
        raise ConfigError("--post and --exec cannot be used together: run one command for each")
    chosen = {"kind": kinds, "service": services, "node": nodes, "under": under}
    filters = {name: values for name, values in chosen.items() if values}
    client = client_for(http_addr)
    from raftreg.cli.watches.following import event_messages, library_requests

    reap_orphans_as_pid_1()
    with library_requests(client) as requests, suppress(KeyboardInterrupt):
        follow = partial(event_messages, requests, filters)
        if url is not None and name is not None:
            post(client, follow, url, name, since)
            return
        # A wrong address ends the command here. Later failures are retried.
        client.get("/v1/status/leader")
        if command is not None:
            run_at_bursts(follow(since), command)
        else:
            _print_all(follow(since), is_json=is_json)


def _print_all(messages: Iterator[Message], *, is_json: bool) -> None:
    for event, data in messages:
        if event == "reset":
            output.warn(_RESET)
            if is_json:
                # Readers that do not know `Reset` expect the fields of a write in every line.
                click.echo(json.dumps({"Time": None, **data, "Changes": [], "Reset": True}))
        elif event == "change" and is_json:
            click.echo(json.dumps(data))
        elif event == "change":
            for change in data["Changes"]:
                output.say(_line(data, change))


def _line(data: dict[str, Any], change: dict[str, Any]) -> str:
    """Format one change as a line: index, time, kind, action, name and remaining fields."""
    if change["Kind"] == "intention":
        decision = {True: " allow", False: " deny", None: ""}[change.get("Allowed")]
        change = {**change, "Name": f"{change['Source']} => {change['Destination']}{decision}"}
    name = next(change[field] for field in _NAME_FIELDS if field in change)
    status = change.get("Status")
    if status is not None and change.get("Was") not in (None, status):
        status = f"{change['Was']} -> {status}"
    fields = {**change, "Status": status}
    more = [f"{field}={value}" for field, value in fields.items() if field not in _OMITTED_FIELDS and value]
    words = [str(data["Index"]), data["Time"] or "", change["Kind"], change["Action"], name, *more]
    return "  ".join(filter(None, words))
