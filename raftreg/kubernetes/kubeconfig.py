"""Finds the API server and the credentials as kubectl does, and builds an HTTP client from them."""

import json
import os
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from urllib.parse import quote

import httpx2
import msgspec
import yaml
from lightkube import ConfigError, KubeConfig
from lightkube.config.client_adapter import ExecAuth, user_auth, verify_cluster

from raftreg.kubernetes.plan import Json, SyncError

INPUT_ERRORS: Final = (
    ConfigError,
    OSError,
    ValueError,
    httpx2.InvalidURL,
    msgspec.MsgspecError,
    yaml.YAMLError,
)
_FILE_FIELDS: Final = ("certificate-authority", "client-certificate", "client-key", "tokenFile")
_KINDS: Final = ("cluster", "context", "user")


class KubeContext:
    """The current context of KUBECONFIG, else the pod's service account, else that of ~/.kube/config.

    Raises SyncError if it cannot be used.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        # lightkube ignores impersonation, the proxy and the server name, so they are read from these.
        self._cluster: Json = {}
        self._user: Json = {}
        with _one_line_errors():
            if environ.get("KUBERNETES_SERVICE_HOST") and not environ.get("KUBECONFIG"):
                config = KubeConfig.from_service_account().get()
            else:
                selected = _current_entries(environ.get("KUBECONFIG") or "~/.kube/config")
                self._cluster = selected["clusters"][0]["cluster"]
                self._user = selected["users"][0]["user"]
                if self._user.get("exec"):
                    _prepare_plugin(self._user["exec"], self._cluster)
                config = KubeConfig.from_dict(selected).get()
        assert config is not None
        self._config = config
        self.namespace: str = config.namespace
        self.tls_server_name: str | None = self._cluster.get("tls-server-name")

    def new_client(self) -> httpx2.AsyncClient:
        """Read the certificate files, and return a client without timeouts."""
        cluster = self._config.cluster
        user = self._config.user
        assert user is not None
        with _one_line_errors():
            auth = user_auth(user)
            return httpx2.AsyncClient(
                base_url=cluster.server,
                verify=verify_cluster(cluster, user, self._config.abs_file),
                auth=_TokenPlugin(auth) if isinstance(auth, ExecAuth) else auth,
                headers=list(_impersonation_headers(self._user)),
                proxy=self._cluster.get("proxy-url") or None,
                timeout=None,
            )


@contextmanager
def _one_line_errors() -> Iterator[None]:
    try:
        yield
    # A SOCKS proxy needs a package that may be missing.
    except (*INPUT_ERRORS, ImportError) as error:
        reason = getattr(error, "problem", None) or str(error).partition("\n")[0]
        raise SyncError(f"The Kubernetes credentials cannot be loaded: {reason}. Check KUBECONFIG.") from None
    except (KeyError, TypeError, AttributeError):
        raise SyncError(
            "The kubeconfig lacks a valid cluster or user. Check `kubectl config view`."
        ) from None


def _current_entries(file_names: str) -> Json:
    """Merge the files into a kubeconfig that has only the current context. The first file that defines a name wins."""
    paths = [Path(name).expanduser().absolute() for name in file_names.split(os.pathsep) if name]
    paths = [path for path in paths if path.exists()]
    if not paths:
        raise ConfigError(f"{file_names} does not exist")
    current = ""
    entries: dict[tuple[str, str], Json] = {}  # by kind and name
    for path in paths:
        content = yaml.safe_load(path.read_bytes()) or {}
        current = current or content.get("current-context", "")
        for kind in _KINDS:
            for entry in content.get(f"{kind}s") or ():
                _resolve_paths(entry[kind], path.parent)
                entries.setdefault((kind, entry["name"]), entry)
    context = entries["context", current]
    cluster = entries["cluster", context["context"]["cluster"]]
    user = entries["user", context["context"]["user"]]
    # lightkube would fall back to localhost:8080.
    if not cluster["cluster"].get("server"):
        raise ConfigError("the cluster has no server")
    return {"current-context": current, "contexts": [context], "clusters": [cluster], "users": [user]}


def _resolve_paths(fields: Json, folder: Path) -> None:
    for key in _FILE_FIELDS:
        if fields.get(key):
            fields[key] = str(folder / fields[key])
    plugin = fields.get("exec")
    if plugin and os.sep in plugin["command"]:
        plugin["command"] = str(folder / plugin["command"])


def _impersonation_headers(user: Json) -> Iterator[tuple[str, str]]:
    if user.get("as"):
        yield "Impersonate-User", user["as"]
    if user.get("as-uid"):
        yield "Impersonate-Uid", user["as-uid"]
    for group in user.get("as-groups") or ():
        yield "Impersonate-Group", group
    for key, values in (user.get("as-user-extra") or {}).items():
        for value in values:
            yield f"Impersonate-Extra-{quote(key, safe='')}", value


def _prepare_plugin(plugin: Json, cluster: Json) -> None:
    spec: Json = {"interactive": False}
    if plugin.get("provideClusterInfo"):
        extensions = {one["name"]: one["extension"] for one in cluster.get("extensions") or ()}
        spec["cluster"] = cluster | {"config": extensions.get("client.authentication.k8s.io/exec")}
    request = {"kind": "ExecCredential", "apiVersion": plugin["apiVersion"], "spec": spec}
    variable = {"name": "KUBERNETES_EXEC_INFO", "value": json.dumps(request)}
    plugin["env"] = [*(plugin.get("env") or ()), variable]
    # lightkube rejects version v1 of credential plugins, although their output is the same.
    plugin["apiVersion"] = "client.authentication.k8s.io/v1beta1"


class _TokenPlugin(httpx2.Auth):
    """Runs a credential plugin, and raises SyncError unless it returns a token."""

    def __init__(self, plugin: ExecAuth) -> None:
        self._plugin = plugin

    async def async_auth_flow(
        self, request: httpx2.Request
    ) -> AsyncGenerator[httpx2.Request, httpx2.Response]:
        flow = self._plugin.async_auth_flow(request)
        try:
            response = yield await anext(flow)
            # After a 401, the plugin runs once more.
            yield await flow.asend(response)
        except StopAsyncIteration:
            return
        except (KeyError, TypeError, ValueError):
            raise SyncError(
                "The kubeconfig's credential plugin returned no token, and certificates from plugins are not "
                "supported. Use a token, or client-certificate and client-key."
            ) from None
        except (ConfigError, OSError) as error:
            reason = " ".join(str(error).split())[:200]
            raise SyncError(f"The kubeconfig's credential plugin failed: {reason}") from None
        finally:
            await flow.aclose()
