"""The Kubernetes side: credentials, caches that list and then watch, and writes of EndpointSlices."""

import asyncio
import os
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import httpx2
import msgspec
import yaml
from lightkube import ApiError, AsyncClient, ConfigError, KubeConfig
from lightkube.generic_resource import create_namespaced_resource

from raftreg.kubernetes.plan import Json, SideUnreachable, SliceWrite, SyncError, retry_delays

# Generic resources are plain dictionaries.
_SERVICE: Final[Any] = create_namespaced_resource("", "v1", "Service", "services")
_SLICE: Final[Any] = create_namespaced_resource("discovery.k8s.io", "v1", "EndpointSlice", "endpointslices")
_WATCH_S: Final = 15  # a watch is then replaced, because a silent connection looks like an idle one
_PAGE: Final = 200
_INPUT_ERRORS: Final = (ConfigError, OSError, ValueError, yaml.YAMLError, msgspec.MsgspecError)
_FILE_FIELDS: Final = ("certificate-authority", "client-certificate", "client-key", "tokenFile")


class _Expired(SideUnreachable):
    """410 Gone: the API server no longer has the changes since the last list."""


class ResourceCache:
    """All resources of one kind in the namespace. `items` may be used only while `is_current`."""

    def __init__(self, client: AsyncClient, kind: Any, plural: str) -> None:
        self._client, self._kind, self._plural = client, kind, plural
        self._version = ""
        self.items: dict[str, Json] = {}
        self.is_current = False
        self.error = ""

    async def load(self) -> None:
        """Replace the items with a complete list. Raises SyncError."""
        with _errors(f"list {self._plural}"):
            listing = self._client.list(self._kind, chunk_size=_PAGE)
            self.items = {one["metadata"]["name"]: one async for one in listing}
        self._version, self.is_current, self.error = listing.resourceVersion, True, ""

    async def follow(self, changed: Callable[[], None]) -> None:
        """List, then watch, and start again after any failure. Never returns."""
        delays = retry_delays()
        self.is_current, self.error = False, ""
        while True:
            try:
                await self.load()
                changed()
                while True:
                    await self._watch(changed)
                    delays = retry_delays()
            except SyncError as error:
                self.is_current, self.error = False, "" if isinstance(error, _Expired) else str(error)
            changed()
            await asyncio.sleep(next(delays))

    async def _watch(self, changed: Callable[[], None]) -> None:
        with _errors(f"watch {self._plural}"):
            with suppress(TimeoutError):
                async with asyncio.timeout(_WATCH_S):
                    async for action, one in self._client.watch(self._kind, resource_version=self._version):
                        self._version = one["metadata"]["resourceVersion"]
                        self.store(one, is_deleted=action == "DELETED")
                        changed()
            # This empty list proves that the API server still responds.
            async for _ in self._client.list(self._kind, fields={"metadata.name": "-"}):
                pass

    def store(self, resource: Json, *, is_deleted: bool = False) -> None:
        """Apply a change, unless the response to a later write has overtaken it."""
        name = resource["metadata"]["name"]
        if name in self.items and _age(resource) < _age(self.items[name]):
            return
        if is_deleted:
            self.items.pop(name, None)
        else:
            self.items[name] = resource


def _age(resource: Json) -> tuple[int, str]:
    """Return a key that orders the versions of a resource, which are decimal numbers of any length."""
    version = resource["metadata"]["resourceVersion"]
    return len(version), version


class KubernetesApi:
    """One namespace of the API server. Raises SyncError if the credentials cannot be loaded."""

    def __init__(self, namespace: str | None, environ: Mapping[str, str] = os.environ) -> None:
        try:
            config = _load_config(environ)
            self._client = AsyncClient(config, namespace=namespace, field_manager="raftreg-sync")
        except _INPUT_ERRORS as error:
            reason = getattr(error, "problem", None) or str(error).partition("\n")[0]
            raise SyncError(
                f"The Kubernetes credentials cannot be loaded: {reason}. Check KUBECONFIG."
            ) from None
        except (KeyError, TypeError, AttributeError, AssertionError):
            raise SyncError(
                "The kubeconfig lacks a valid cluster or user. Check `kubectl config view`."
            ) from None
        self.namespace: str = self._client.namespace
        self.services = ResourceCache(self._client, _SERVICE, "services")
        self.slices = ResourceCache(self._client, _SLICE, "endpointslices")

    async def aclose(self) -> None:
        await self._client.close()

    async def write(self, write: SliceWrite) -> None:
        """Carry out the write, and update the cache. Raises SyncError."""
        name = write.body["metadata"]["name"]
        with _errors(f"{write.verb} the EndpointSlice {name}"):
            if write.verb != "delete":
                send = self._client.create if write.verb == "create" else self._client.replace
                self.slices.store(await send(_SLICE(write.body)))
                return
            try:
                await self._client.delete(_SLICE, name)
            except ApiError as error:
                if error.status.code != 404:
                    raise
            self.slices.store(write.body, is_deleted=True)


@contextmanager
def _errors(action: str) -> Iterator[None]:
    """Convert the client's errors to SyncError, or to SideUnreachable if they may pass by themselves."""
    try:
        yield
    except httpx2.HTTPStatusError as error:
        status = error.status.code if isinstance(error, ApiError) else error.response.status_code
        text = f"Cannot {action}: the API server returned {status}"
        text += f" ({' '.join(str(error).split())[:400]})." if isinstance(error, ApiError) else "."
        if status == 410:
            raise _Expired(text) from None
        if status == 429 or (status or 500) >= 500:
            raise SideUnreachable(text) from None
        hints = {401: " Check the credentials.", 403: " Grant the Role of the chart's sync."}
        raise SyncError(text + hints.get(status or 0, "")) from None
    except (httpx2.HTTPError, httpx2.InvalidURL, *_INPUT_ERRORS) as error:
        cause: BaseException | None = error
        while cause is not None and not isinstance(cause, ssl.SSLCertVerificationError):
            cause = cause.__cause__ or cause.__context__
        if cause is not None:
            text = f"The API server's certificate is not trusted: {cause.verify_message}. Check the configured CA."
            raise SyncError(text) from None
        kind = SideUnreachable if isinstance(error, httpx2.TransportError) else SyncError
        reason = " ".join(str(error).split())[:200] or type(error).__name__
        raise kind(f"Cannot {action}: no valid response from the API server ({reason}).") from None


def _load_config(environ: Mapping[str, str]) -> KubeConfig:
    """Use KUBECONFIG, else the pod's service account, else ~/.kube/config. The first file that defines a name wins."""
    if not environ.get("KUBECONFIG") and environ.get("KUBERNETES_SERVICE_HOST"):
        return KubeConfig.from_service_account()
    names = environ.get("KUBECONFIG") or "~/.kube/config"
    paths = [path for name in names.split(os.pathsep) if name and (path := Path(name).expanduser()).exists()]
    if not paths:
        raise ConfigError(f"{names} does not exist")
    merged: Json = {"clusters": [], "contexts": [], "users": []}
    for path in reversed(paths):
        content = yaml.safe_load(path.read_bytes()) or {}
        merged["current-context"] = content.get("current-context") or merged.get("current-context")
        for kind in ("cluster", "context", "user"):
            for entry in content.get(f"{kind}s") or ():
                fields = entry[kind]
                for key in filter(fields.get, _FILE_FIELDS):
                    fields[key] = str(path.absolute().parent / fields[key])
                # lightkube rejects version v1 of credential plugins, although their output is the same.
                if fields.get("exec"):
                    fields["exec"]["apiVersion"] = "client.authentication.k8s.io/v1beta1"
                # lightkube would fall back to localhost:8080.
                if kind != "cluster" or fields.get("server"):
                    merged[f"{kind}s"].append(entry)
    return KubeConfig.from_dict(merged)
