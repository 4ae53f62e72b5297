"""A link to another datacenter: follows the replication stream at one of its addresses, and tracks the age of the copy.

A frame may have been queued for any length of time, so its arrival proves nothing. Instead, a probe returns the other
cluster's current index. Once the copy has reached that index, it is as recent as the moment at which the probe was
sent. Opening a stream is such a proof too, and the only one that older releases give, so their streams are reopened.
"""

import asyncio
import logging
import math
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Literal

from aiohttp import ClientError, ClientResponse, ClientSession, ClientTimeout, DummyCookieJar

from raftreg.datacenters import endpoint as endpoints
from raftreg.datacenters import frames
from raftreg.datacenters.catalog_copy import CatalogCopy, CopyTooLarge
from raftreg.datacenters.endpoint import STREAM_PATH, Endpoint, describe, printable, read_reason
from raftreg.datacenters.views import CopyRegistry
from raftreg.datacenters.wan_addresses import translate_frame
from raftreg.formats.addresses import Address
from raftreg.registry import Registry
from raftreg.state import EVERYTHING, Topic
from raftreg.structs import MutableStruct

log = logging.getLogger(__name__)

DOWN_S = 5.0  # the age of the copy at which the link is down
RETRY_S = 0.5  # pause after a failure; a fifth of it while the link is still up
_COPY_TIMEOUT_S: Final = 120.0  # replaces DOWN_S while a new full copy is arriving
_WARNING_S: Final = 600.0  # how long a failure of forwarding is reported, unless a later request succeeds
RTT_TOLERANCE_S: Final = 0.01  # smaller differences between round-trip times are noise
# Limits for measuring the round-trip time. A node that has just started may be slow for the first samples.
_SAMPLES_MIN = 3
_SAMPLES_MAX = 16
_SAMPLING_S = 0.4
_PROOFS_MAX: Final = 1024
_LOGGED_MAX: Final = 64
LinkState = Literal["up", "down", "copying"]


class _Stream(MutableStruct):
    """An open stream. `proofs` has the indexes that the copy has yet to reach, each with the time that it proves."""

    endpoint: Endpoint
    response: ClientResponse
    probed_at: float
    proofs: deque[tuple[int, float]]
    is_complete: bool = False  # whether it has completed the copy, so that their indexes are comparable


class Link:
    """The link to one datacenter. It `is_up` while its copy is less than DOWN_S old, or is being replaced."""

    def __init__(
        self,
        name: str,
        local: Registry,
        changed: Callable[[str, Sequence[Topic]], None],
        size_limit: Callable[[str], float] = lambda name: math.inf,
    ) -> None:
        """`changed` is called with the topics that changed in the copy, or EVERYTHING if the link's state did.

        `size_limit` returns the bytes that the copy of a datacenter may take.
        """
        self.name = name
        self._changed = changed
        self._now = local.clock.now
        self._size_limit = size_limit
        self.copy = CatalogCopy(self._on_topics)
        self.registry = CopyRegistry(self, local)
        self.endpoints: tuple[Endpoint, ...] = ()  # the followed one first
        self.state: LinkState = "down"
        self.is_up = False
        self.round_trip_s: float | None = None
        self.translates = False  # whether records get their WAN addresses
        self._token = ""
        self._failure = "not connected yet"
        self._forwarding_failure = "", 0.0  # with its time
        self._logged: set[str] = set()
        self._needs_full_copy = self._is_too_large = False
        self._as_of = self._up_until = -math.inf  # the copy has all writes from before `_as_of`
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._progress = asyncio.Event()

    @property
    def address(self) -> Address:
        """The address that is followed, or tried next."""
        return self.endpoints[0].address

    @property
    def is_reachable(self) -> bool:
        """Whether a request is worth forwarding. A site without a leader is reachable, although its link is down."""
        return self.is_up or not all(endpoint.problem for endpoint in self.endpoints)

    @property
    def has_copy(self) -> bool:
        return self.copy.epoch is not None

    @property
    def index(self) -> int:
        """The other cluster's index up to which the copy is complete; 0 without a copy."""
        return self.copy.state.index if self.has_copy else 0

    @property
    def age_s(self) -> float | None:
        """An upper bound for the age of the oldest write that the copy lacks; None without a copy."""
        return self._now() - self._as_of if self.has_copy else None

    @property
    def instances(self) -> int:
        return sum(len(host.services) for host in self.copy.state.catalog.hosts.values())

    @property
    def error(self) -> str:
        """Why the link is not up, or why its stream has just failed."""
        if self._failure or self.state != "down":
            return self._failure
        lag = "the copy lags behind; the network may be too slow for the rate of changes"
        return f"{self.address}: {self.endpoints[0].problem or lag}"

    def warnings(self) -> list[str]:
        """Return the problems that do not take the link down."""
        problems = (f"{one.address}: {one.problem}" for one in self.endpoints if one.problem)
        found = sorted(text for text in problems if text != self.error)
        text, failed_at = self._forwarding_failure
        if text and self._now() - failed_at < _WARNING_S:
            found.append(text)
        if self.is_up and not any(host.services for host in self.copy.state.catalog.hosts.values()):
            found.append("the copy has no instances; check the permissions of the link's token")
        return found

    def note_forwarding(self, failure: str) -> None:
        """Record why a request could not be forwarded, or "" after a success."""
        text = failure and f"a request could not be forwarded: {failure}"
        self._forwarding_failure = text, self._now()
        if text:
            self._log_once(text)

    async def wait_index(self, index: int, timeout_s: float) -> bool:
        """Wait until the copy is complete up to an index of the other cluster. Return False on timeout."""
        deadline = self._now() + timeout_s
        while self.index < index and (left_s := deadline - self._now()) > 0:
            await self._wait_progress(left_s)
        return self.index >= index

    async def wait_live_endpoint(self, timeout_s: float) -> Endpoint | None:
        """Return the address whose stream next proves to work. Give up when the link is due to go down."""
        left_s = min(timeout_s, self._as_of + DOWN_S - self._now())
        return self.endpoints[0] if left_s > 0 and await self._wait_progress(left_s) else None

    async def _wait_progress(self, timeout_s: float) -> bool:
        # Not `asyncio.timeout`: the caller may be running outside of a task.
        waiting = asyncio.ensure_future(self._progress.wait())
        try:
            return bool((await asyncio.wait((waiting,), timeout=timeout_s))[0])
        finally:
            waiting.cancel()

    async def follow(
        self, addresses: tuple[Address, ...], token: str, tls: ssl.SSLContext | None, translates: bool = False
    ) -> bool:
        """Start following the stream, keeping the copy. Return False if it already does so with these settings."""
        previous = {(one.address.url, one.tls): one for one in self.endpoints}
        is_same = previous.keys() == {(address.url, tls) for address in addresses}
        if is_same and (token, translates) == (self._token, self.translates):
            return False
        await self._disconnect()
        self.endpoints = tuple(
            previous.pop((address.url, tls), Endpoint(self.name, address, tls, self._now))
            for address in addresses
        )
        self._needs_full_copy |= translates != self.translates
        self._token = token
        self.translates = translates
        self._forwarding_failure = ("", 0.0)
        self._tasks = [asyncio.create_task(self._run()), asyncio.create_task(self._verify_addresses())]
        for removed in previous.values():
            await removed.close()
        return True

    async def close(self) -> None:
        """Stop following, and discard the copy."""
        await self._disconnect()
        self._failure = "the link was removed"
        self._discard()
        for endpoint in self.endpoints:
            await endpoint.close()

    async def _disconnect(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _discard(self) -> None:
        self._update(is_up=False)
        self.copy.drop()

    def _on_topics(self, topics: Sequence[Topic]) -> None:
        self.registry.reader.notify(topics)
        self._changed(self.name, topics)

    def _update(self, is_up: bool) -> None:
        if not is_up and self._timer is not None:
            self._timer.cancel()
            self._up_until = -math.inf
        state: LinkState = "copying" if self.copy.incoming is not None else "up" if is_up else "down"
        if (state, is_up) != (self.state, self.is_up):
            if is_up and not self.is_up:
                self._logged.clear()
            self.state = state
            self.is_up = is_up
            log.info("the link to %s is %s%s", self.name, state, f": {self.error}" if self.error else "")
            self._changed(self.name, (EVERYTHING,))

    def _stay_up(self, until: float) -> None:
        left_s = until - self._now()
        if until > self._up_until and left_s > 0:
            if self._timer is not None:
                self._timer.cancel()
            self._up_until = until
            self._timer = asyncio.get_running_loop().call_later(left_s, self._update, False)
            self._update(is_up=True)

    def _fail(self, endpoint: Endpoint, reason: str) -> None:
        """Record why an address failed. The text may come from the other side."""
        reason = reason.replace(self._token, "<hidden>") if self._token else reason
        self._failure = f"{endpoint.address}: {printable(reason)}"
        if not self.is_up:
            self._log_once(self._failure)

    def _log_once(self, text: str) -> None:
        if text not in self._logged and len(self._logged) < _LOGGED_MAX:
            self._logged.add(text)
            log.warning("link to %s: %s", self.name, text)

    def _prefer(self, at: int) -> None:
        self.endpoints = self.endpoints[at:] + self.endpoints[:at]

    async def _verify_addresses(self) -> None:
        """Probe the addresses that are not followed, so that a wrong one is reported before it is needed."""
        while True:
            for endpoint in self.endpoints[1:]:
                if not endpoint.is_verified and await endpoint.probe() is None:
                    self._log_once(f"{endpoint.address}: {endpoint.problem}")
            await asyncio.sleep(DOWN_S if any(one.problem for one in self.endpoints) else 6 * DOWN_S)

    async def _run(self) -> None:
        timeout = ClientTimeout(sock_read=endpoints.SILENCE_S)
        async with ClientSession(
            timeout=timeout, cookie_jar=DummyCookieJar(), auto_decompress=False
        ) as session:
            while True:
                stream = await self._connect(session)
                probing = asyncio.create_task(self._probe_regularly(stream))
                try:
                    pause_s = await self._receive(stream)
                finally:
                    probing.cancel()
                    stream.response.close()
                    self.copy.interrupt()
                    self._update(self.is_up)
                if pause_s:
                    self._prefer(1)
                    await asyncio.sleep(pause_s)

    def _retry_s(self) -> float:
        return RETRY_S / 5 if self.is_up else RETRY_S

    async def _connect(self, session: ClientSession) -> _Stream:
        """Try the addresses in turn until one starts the stream.

        Attempts overlap, so that one whose packets were lost does not delay the recovery of the link.
        """
        attempts: set[asyncio.Task[_Stream | None]] = set()
        try:
            while True:
                attempts.add(asyncio.create_task(self._open(session, self.endpoints[0])))
                done, _ = await asyncio.wait(attempts, timeout=2 * RETRY_S, return_when="FIRST_COMPLETED")
                for attempt in done:
                    attempts.remove(attempt)
                    if (stream := attempt.result()) is not None:
                        self._prefer(self.endpoints.index(stream.endpoint))
                        return stream
                self._prefer(1)
                if done:
                    await asyncio.sleep(self._retry_s())
        finally:
            for attempt in attempts:
                if not attempt.cancel() and (unused := attempt.result()) is not None:
                    unused.response.close()

    async def _measure(self, endpoint: Endpoint) -> float | None:
        """Verify an address, and return its round-trip time or None. A slow sample is repeated."""
        if endpoint.is_legacy and endpoint.is_verified and self.is_up:
            # An older release records each probe in its audit log.
            return self.round_trip_s
        samples: list[float] = []
        while len(samples) < _SAMPLES_MIN or (len(samples) < _SAMPLES_MAX and sum(samples) < _SAMPLING_S):
            result = await endpoint.probe()
            if result is None:
                return None
            samples.append(result.round_trip_s)
            if samples[-1] // RTT_TOLERANCE_S <= (self.round_trip_s or 0.0) // RTT_TOLERANCE_S:
                break
        return min(samples)

    async def _open(self, session: ClientSession, endpoint: Endpoint) -> _Stream | None:
        """Request the stream. Return None after recording a failure."""
        round_trip_s = await self._measure(endpoint)
        if round_trip_s is None:
            self._fail(endpoint, endpoint.problem)
            return None
        since = 0 if self._needs_full_copy else self.index
        sent_at = self._now()
        try:
            async with asyncio.timeout(endpoints.SILENCE_S):
                response = await session.get(
                    endpoint.address.url + STREAM_PATH,
                    params={"name": self.name, "since": since, "epoch": self.copy.epoch or "", "partial": ""},
                    headers={"X-Consul-Token": self._token} if self._token else {},
                    ssl=endpoint.tls or True,
                    allow_redirects=False,
                )
                if response.status == 200:
                    endpoint.note_stream(response)
                    # A brief interruption usually means that a node is busy, not that the distance has changed.
                    previous_s = self.round_trip_s if self.is_up else None
                    self.round_trip_s = min(round_trip_s, previous_s or round_trip_s)
                    return _Stream(endpoint, response, sent_at, deque([(0, sent_at)], _PROOFS_MAX))
                async with response:
                    text = await read_reason(response)
        except (ClientError, OSError, ValueError) as error:
            await endpoint.reset(is_broken=False)
            self._fail(endpoint, describe(error))
            return None
        self._fail(endpoint, f"status {response.status}: {text}")
        if endpoint.is_legacy:
            await endpoint.reset(is_broken=False)
        if response.status == 403 and text.startswith(("ACL not found", frames.NO_PERMISSION)):
            self._discard()
        return None

    async def _probe_regularly(self, stream: _Stream) -> None:
        while not stream.endpoint.is_legacy:
            await asyncio.sleep(frames.HEARTBEAT_S / 2)
            # A lower index comes from a cluster that has replaced the one behind the stream.
            min_index = self.index if stream.is_complete else 0
            result = await stream.endpoint.probe()
            if result is not None and result.index is not None and result.index >= min_index:
                stream.probed_at = self._now()
                stream.proofs.append((result.index, result.sent_at))
                self._apply_proofs(stream)

    def _apply_proofs(self, stream: _Stream) -> None:
        while stream.is_complete and stream.proofs and stream.proofs[0][0] <= self.index:
            self._as_of = max(self._as_of, stream.proofs.popleft()[1])
            self._stay_up(self._as_of + DOWN_S)

    async def _receive(self, stream: _Stream) -> float:
        """Apply frames until the stream fails or needs to be reopened. Return the pause before the next one."""
        endpoint = stream.endpoint
        valid_s = 0.75 * frames.HEARTBEAT_S if endpoint.is_legacy else endpoints.SILENCE_S
        try:
            while True:
                length = frames.frame_length(await self._read(stream, frames.LENGTH_BYTES))
                frame = frames.decode_frame(await self._read(stream, length))
                self._take(stream, frame)
                if frame.kind == "complete" and self._now() - stream.probed_at > valid_s:
                    return 0.0
                # Reading does not yield while data is buffered.
                await asyncio.sleep(0)
        except EOFError:
            self._fail(endpoint, "the stream ended")
        except (ClientError, OSError) as error:
            # Silence may mean that a firewall has forgotten the connections to all addresses.
            for affected in self.endpoints if isinstance(error, TimeoutError) else (endpoint,):
                await affected.reset(is_broken=True)
            self._fail(endpoint, describe(error))
        except Exception as error:
            # Nothing that the other side sends may affect more than this link.
            self._fail(endpoint, str(error))
            self.copy.interrupt()
            self._update(is_up=False)
            if isinstance(error, CopyTooLarge):
                self._log_once(self._failure)
                # Only a full copy shows whether later deletions have made room.
                self._needs_full_copy = self._is_too_large = True
                return 2 * DOWN_S
            if not isinstance(error, ValueError):
                log.error("dropped the copy of %s, because a frame cannot be applied: %r", self.name, error)
                self.copy.drop()
        return self._retry_s()

    async def _read(self, stream: _Stream, size: int) -> bytes:
        """Return the next `size` bytes, or raise EOFError. The previous copy stays up while a new one is arriving."""
        data = bytearray()
        while len(data) < size:
            chunk = await stream.response.content.read(size - len(data))
            if not chunk:
                raise EOFError
            data += chunk
            if self.is_up and self.copy.incoming is not None:
                self._stay_up(min(self._now() + DOWN_S, self._as_of + _COPY_TIMEOUT_S))
        return bytes(data)

    def _take(self, stream: _Stream, frame: frames.CatalogFrame) -> None:
        limit = self._size_limit(self.name) if frame.units else math.inf
        self.copy.receive(translate_frame(frame) if self.translates else frame, limit)
        if frame.kind == "begin":
            stream.is_complete = False
        elif frame.kind == "complete":
            stream.is_complete = True
            self._needs_full_copy = False
            self._is_too_large = False
            self._progress.set()
            self._progress = asyncio.Event()
        if not self._is_too_large:
            self._failure = ""
        self._apply_proofs(stream)
        self._update(self.is_up)
