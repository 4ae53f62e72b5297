"""The Kubernetes side: caches that list and then watch, and writes of EndpointSlices.

It sends its own requests, because lightkube's watch hides whether the API server ever ends a response.
"""

import asyncio
import json
import os
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Final

import httpx2

from raftreg.clock import SystemClock
from raftreg.kubernetes.kubeconfig import INPUT_ERRORS, KubeContext
from raftreg.kubernetes.plan import Json, SideUnreachable, SliceWrite, SyncError, retry_delays

_TIMEOUT_S: Final = 10.0
_WATCH_S: Final = 10  # the API server then ends the watch, which proves that it was idle and not broken
_TRIAL_WATCH_S: Final = 1  # the first watch after a failure, so that the recovery is noticed soon
_WATCH_MIN_S: Final = 0.5  # a watch that ends sooner without an event proves nothing
_LIST_EVERY_S: Final = 60.0  # repairs what a watch has missed without failing
_RETRY_AFTER_MAX_S: Final = 300
_PAGE: Final = 200
_HINTS: Final = {401: " Check the credentials.", 403: " Grant the Role of the chart's sync."}


class _Expired(SideUnreachable):
    """410 Gone: the API server no longer has the changes since the last list."""


class _NotFound(SyncError):
    """404 Not Found."""


class KubernetesApi:
    """One namespace of the API server. Raises SyncError if the credentials cannot be loaded."""

    def __init__(self, namespace: str | None, environ: Mapping[str, str] = os.environ) -> None:
        self._context = KubeContext(environ)
        self._client = self._context.new_client()
        # By HTTP method: the last error with a Retry-After header, and when requests may resume.
        self._throttled: dict[str, tuple[str, float]] = {}
        self.clock = SystemClock()
        self.namespace = namespace or self._context.namespace
        self.services = ResourceCache(self, "api/v1", "services")
        self.slices = ResourceCache(self, "apis/discovery.k8s.io/v1", "endpointslices")

    @property
    def is_current(self) -> bool:
        return self.services.is_current and self.slices.is_current

    async def aclose(self) -> None:
        await self._client.aclose()

    async def reconnect(self) -> None:
        """Read the certificate files again, which may have been renewed. No request may be running."""
        previous = self._client
        self._client = self._context.new_client()
        await previous.aclose()

    async def write(self, write: SliceWrite) -> None:
        """Carry out the write, and update the cache. Raises SyncError."""
        name = write.body["metadata"]["name"]
        action = f"{write.verb} the EndpointSlice {name}"
        path = self.slices.path if write.verb == "create" else f"{self.slices.path}/{name}"
        async with self.slices.updating:
            if write.verb == "delete":
                with suppress(_NotFound):
                    async with self.request(action, "DELETE", path, {}) as response:
                        await response.aread()
                self.slices.store(write.body, is_deleted=True)
                return
            method = "POST" if write.verb == "create" else "PUT"
            query = {"fieldManager": "raftreg-sync"}
            async with self.request(action, method, path, query, body=write.body) as response:
                self.slices.store(json.loads(await response.aread()))

    @asynccontextmanager
    async def request(
        self, action: str, method: str, path: str, query: Json, *, body: Json | None = None
    ) -> AsyncIterator[httpx2.Response]:
        """Yield a successful response. `action` completes "Cannot ..." in messages.

        Raises SyncError, or SideUnreachable if the failure may pass by itself, also while the caller parses the body.
        """
        throttled_text, resume_at = self._throttled.get(method, ("", 0.0))
        if self.clock.now() < resume_at:
            raise SideUnreachable(throttled_text)
        timeout_s = _TIMEOUT_S + query.get("timeoutSeconds", 0)
        extensions = {"sni_hostname": self._context.tls_server_name}
        try:
            async with (
                asyncio.timeout(timeout_s),
                self._client.stream(method, path, params=query, json=body, extensions=extensions) as response,
            ):
                if not response.is_success:
                    raise await self._rejection(action, response)
                yield response
        except TimeoutError:
            raise SideUnreachable(
                f"Cannot {action}: the API server did not complete its response in time. "
                "Check the API server, and any proxy in front of it."
            ) from None
        except (httpx2.HTTPError, KeyError, TypeError, *INPUT_ERRORS) as error:
            raise _transport_error(action, error) from None

    async def _rejection(self, action: str, response: httpx2.Response) -> SyncError:
        try:
            message = str(json.loads(await response.aread())["message"])
        except (ValueError, KeyError, TypeError):
            message = response.reason_phrase
        error = _status_error(action, response.status_code, message)
        retry_after = response.headers.get("Retry-After", "")
        if retry_after.isdecimal():
            resume_at = self.clock.now() + min(int(retry_after), _RETRY_AFTER_MAX_S)
            self._throttled[response.request.method] = str(error), resume_at
        return error


class ResourceCache:
    """All resources of one kind in the namespace. `items` may be used only while `is_current`.

    `error` stays until a watch works again. A list does not clear it, because later changes would still be missed.
    """

    def __init__(self, api: KubernetesApi, group: str, plural: str) -> None:
        self._api = api
        self._plural = plural
        self._version = ""
        self.path = f"/{group}/namespaces/{api.namespace}/{plural}"
        # Held during a list or a write, so that an older list cannot undo the result of a write.
        self.updating = asyncio.Lock()
        self.items: dict[str, Json] = {}
        self.is_current = False
        self.error: SyncError | None = None

    async def load(self) -> None:
        """Replace the items with a complete list. Raises SyncError."""
        items = {}
        query: Json = {"limit": _PAGE}
        async with self.updating:
            while True:
                async with self._api.request(f"list {self._plural}", "GET", self.path, query) as response:
                    page = json.loads(await response.aread())
                    items.update({one["metadata"]["name"]: one for one in page["items"] or ()})
                    self._version = page["metadata"]["resourceVersion"]
                query["continue"] = page["metadata"].get("continue")
                if not query["continue"]:
                    break
        self.items = items
        self.is_current = True

    async def follow(self, changed: Callable[[], None]) -> None:
        """List, then watch, and start again after any failure. Never returns."""
        delays = retry_delays()
        has_failed = False
        self.is_current = False
        while True:
            try:
                await self.load()
                changed()
                list_at = self._api.clock.now() + _LIST_EVERY_S
                while self._api.clock.now() < list_at:
                    await self._watch(changed)
                    delays = retry_delays()
                    has_failed = False
            except SyncError as error:
                self.is_current = False
                # A single 410 is routine.
                if has_failed or not isinstance(error, _Expired):
                    self.error = error
                has_failed = True
                changed()
                await asyncio.sleep(next(delays))

    async def _watch(self, changed: Callable[[], None]) -> None:
        """Apply changes until the API server ends the watch."""
        action = f"watch {self._plural}"
        query = {
            "watch": "true",
            "resourceVersion": self._version,
            "allowWatchBookmarks": "true",
            "timeoutSeconds": _TRIAL_WATCH_S if self.error else _WATCH_S,
        }
        began = self._api.clock.now()
        async with self._api.request(action, "GET", self.path, query) as response:
            async for line in _lines(response):
                event = json.loads(line)
                resource = event["object"]
                if event["type"] == "ERROR":
                    raise _status_error(action, resource["code"], resource.get("message", ""))
                self._version = resource["metadata"]["resourceVersion"]
                if event["type"] != "BOOKMARK":
                    self.store(resource, is_deleted=event["type"] == "DELETED")
                    changed()
        if self._version == query["resourceVersion"] and self._api.clock.now() - began < _WATCH_MIN_S:
            raise SideUnreachable(
                f"Cannot {action}: the response ended at once. Check any proxy in front of the API server."
            )
        if self.error:
            self.error = None
            changed()

    def store(self, resource: Json, *, is_deleted: bool = False) -> None:
        """Apply a change, unless the response to a later write has overtaken it."""
        name = resource["metadata"]["name"]
        if name in self.items and _age(resource) < _age(self.items[name]):
            return
        if is_deleted:
            self.items.pop(name, None)
        else:
            self.items[name] = resource


async def _lines(response: httpx2.Response) -> AsyncIterator[bytes]:
    """Split at line feeds only. `aiter_lines` also splits at Unicode line breaks, which an annotation may contain."""
    rest = b""
    async for chunk in response.aiter_bytes():
        *lines, rest = (rest + chunk).split(b"\n")
        for line in lines:
            yield line
    if rest:
        yield rest


def _age(resource: Json) -> tuple[int, str]:
    """Return a key that orders the versions of a resource, which are decimal numbers of any length."""
    version = resource["metadata"]["resourceVersion"]
    return len(version), version


def _status_error(action: str, status: int, message: str) -> SyncError:
    text = f"Cannot {action}: the API server returned {status} ({' '.join(message.split())[:400]})."
    if status == 404:
        return _NotFound(text)
    if status == 410:
        return _Expired(text)
    if status == 429 or status >= 500:
        return SideUnreachable(text)
    return SyncError(text + _HINTS.get(status, ""))


def _transport_error(action: str, error: Exception) -> SyncError:
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, ssl.SSLCertVerificationError):
        cause = cause.__cause__ or cause.__context__
    if cause is not None:
        return SyncError(
            f"The API server's certificate is not trusted: {cause.verify_message}. Check the configured CA."
        )
    kind = SideUnreachable if isinstance(error, httpx2.TransportError) else SyncError
    reason = " ".join(str(error).split())[:200] or type(error).__name__
    return kind(f"Cannot {action}: no valid response from the API server ({reason}).")
