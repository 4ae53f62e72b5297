"""Credentials, and the cache's handling of responses that a real API server sends only rarely."""

import asyncio
import json
from contextlib import aclosing
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server
from lightkube import KubeConfig

from raftreg.kubernetes import api_server
from raftreg.kubernetes.api_server import KubernetesApi
from raftreg.kubernetes.plan import SyncError
from tests.asynchronous import until
from tests.kubernetes.running import in_background


def kubeconfig(server):
    return {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": "shop"}}],
        "clusters": [{"name": "c", "cluster": {"server": server}}],
        "users": [{"name": "u", "user": {"token": "t"}}],
    }


def resource(name, version):
    return {"metadata": {"name": name, "resourceVersion": str(version)}}


async def first_request(kubernetes, files):
    """Return the request with which a client with these kubeconfig files lists the Services."""
    requests = []
    kubernetes.intercept = requests.append
    async with aclosing(KubernetesApi(None, {"KUBECONFIG": files})) as api:
        await api.services.load()
    return requests[0]


async def test_kubeconfig_files_are_merged_as_by_kubectl(kubernetes, tmp_path):
    first = tmp_path / "a" / "config"
    first.parent.mkdir()
    first.write_bytes(b"\xef\xbb\xbfusers:\r\n- {name: u, user: {tokenFile: token}}\r\n")
    first.with_name("token").write_text("first")
    request = await first_request(
        kubernetes, f"{first}:{tmp_path / 'missing'}:{kubernetes.kubeconfig(tmp_path)}"
    )
    assert "Bearer first" == request.headers["Authorization"]


def test_a_pod_uses_its_service_account(monkeypatch):
    config = KubeConfig.from_dict(kubeconfig("https://127.0.0.1:1"))
    monkeypatch.setattr(KubeConfig, "from_service_account", lambda: config)
    assert "shop" == KubernetesApi(None, {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}).namespace


async def test_impersonation_and_the_proxy_apply(kubernetes, tmp_path):
    user = {"as": "sync", "as-uid": "7", "as-groups": ["a", "b"], "as-user-extra": {"x/y": ["z"]}}
    request = await first_request(
        kubernetes, kubernetes.kubeconfig(tmp_path, user, {"proxy-url": kubernetes.url})
    )
    assert "sync" == request.headers["Impersonate-User"]
    assert "7" == request.headers["Impersonate-Uid"]
    assert ["a", "b"] == request.headers.get_all("Impersonate-Group")
    assert "z" == request.headers["Impersonate-Extra-x%2Fy"]
    assert request.path.startswith(kubernetes.url), "only a proxy gets the whole URL"


def plugin(script):
    return {
        "exec": {"apiVersion": "client.authentication.k8s.io/v1", "command": "sh", "args": ["-c", script]}
    }


async def test_a_credential_plugin_gives_the_token(kubernetes, tmp_path):
    user = plugin("""test -n "$KUBERNETES_EXEC_INFO" && echo '{"status": {"token": "p"}}'""")
    request = await first_request(kubernetes, kubernetes.kubeconfig(tmp_path, user))
    assert "Bearer p" == request.headers["Authorization"]


@pytest.mark.parametrize(
    "script", ["""echo '{"status": {"clientCertificateData": "c"}}'""", "echo text", "exit 1"]
)
async def test_a_credential_plugin_without_a_token_gets_one_line(kubernetes, tmp_path, script):
    with pytest.raises(SyncError, match=r"\A.*credential plugin.*\Z"):
        await first_request(kubernetes, kubernetes.kubeconfig(tmp_path, plugin(script)))


async def test_no_request_is_sent_before_retry_after(kubernetes, tmp_path, monkeypatch):
    async with aclosing(KubernetesApi(None, {"KUBECONFIG": kubernetes.kubeconfig(tmp_path)})) as api:
        kubernetes.intercept = lambda request: request.reject(429, headers={"Retry-After": "200"})
        with pytest.raises(SyncError, match="429"):
            await api.services.load()
        kubernetes.intercept = lambda request: False
        with pytest.raises(SyncError, match="429"):
            await api.slices.load()
        later = api.clock.now() + 200
        monkeypatch.setattr(api, "clock", SimpleNamespace(now=lambda: later))
        await api.services.load()


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.parametrize("hangs", [True, False])
async def test_a_watch_that_delivers_nothing_is_an_error_although_lists_work(
    kubernetes, tmp_path, monkeypatch, hangs
):
    def swallow(request):
        if "watch" not in request.query:
            return False
        request.respond(200, None)
        if hangs:
            request.rfile.read()
        return True

    monkeypatch.setattr(api_server, "_TIMEOUT_S", 0.5)
    monkeypatch.setattr(api_server, "_WATCH_S", 0)
    kubernetes.intercept = swallow
    api = KubernetesApi(None, {"KUBECONFIG": kubernetes.kubeconfig(tmp_path)})
    async with aclosing(api), in_background(api.services.follow(lambda: None)):
        await until(lambda: "Cannot watch" in str(api.services.error))
        monkeypatch.undo()
        monkeypatch.setattr(api_server, "_TIMEOUT_S", 1.0)
        kubernetes.service("web")
        await until(lambda: api.services.items)
        assert api.services.error
        kubernetes.intercept = lambda request: False
        await until(lambda: not api.services.error)


@pytest.mark.parametrize(
    "text", [None, "", "[", "text", "users: 1", "current-context: x", json.dumps(kubeconfig(""))]
)
def test_an_invalid_kubeconfig_gets_one_line(tmp_path, text):
    if text is not None:
        (tmp_path / "config").write_text(text)
    with pytest.raises(SyncError, match=r"\A.*(?i:kubeconfig).*\Z"):
        KubernetesApi(None, {"KUBECONFIG": str(tmp_path / "config")})


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.parametrize("in_stream", [True, False])
async def test_410_causes_a_new_list_and_a_partial_list_is_never_used(tmp_path, in_stream):
    gone = {"kind": "Status", "code": 410, "message": "too old"}
    event = (
        web.json_response({"type": "ERROR", "object": gone})
        if in_stream
        else web.json_response(gone, status=410)
    )
    responses = [
        web.json_response(
            {"metadata": {"resourceVersion": "1"}, "items": [resource("a", 1), resource("b", 1)]}
        ),
        event,
        web.json_response(
            {"metadata": {"resourceVersion": "5", "continue": "x"}, "items": [resource("a", 1)]}
        ),
        web.Response(status=503),
        web.json_response({"metadata": {"resourceVersion": "6"}, "items": [resource("b", 6)]}),
    ]
    states, is_done = [], asyncio.Event()

    async def respond(request):
        if responses:
            return responses.pop(0)
        is_done.set()
        return web.Response(status=503)

    app = web.Application()
    app.router.add_get("/api/v1/namespaces/shop/services", respond)
    async with Server(app) as server:
        (tmp_path / "config").write_text(json.dumps(kubeconfig(str(server.make_url("")))))
        async with aclosing(KubernetesApi(None, {"KUBECONFIG": str(tmp_path / "config")})) as api:
            cache = api.services
            task = asyncio.create_task(cache.follow(lambda: states.append((cache.is_current, *cache.items))))
            await is_done.wait()
            task.cancel()
            await asyncio.wait([task])
    assert [(True, "a", "b"), (False, "a", "b"), (False, "a", "b"), (True, "b")] == states[:4]
    cache.store(resource("b", 10))
    cache.store(resource("b", 9), is_deleted=True)
    assert {"b": resource("b", 10)} == cache.items
