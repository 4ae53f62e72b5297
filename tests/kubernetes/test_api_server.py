"""Credentials, and the cache's handling of responses that a real API server sends only rarely."""

import asyncio
import json
from contextlib import aclosing

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from raftreg.kubernetes.api_server import KubernetesApi, _load_config
from raftreg.kubernetes.plan import SyncError


def kubeconfig(server):
    return {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": "shop"}}],
        "clusters": [{"name": "c", "cluster": {"server": server}}],
        "users": [{"name": "u", "user": {"token": "t"}}],
    }


def resource(name, version):
    return {"metadata": {"name": name, "resourceVersion": str(version)}}


def test_kubeconfig_files_are_merged_as_by_kubectl(tmp_path):
    (tmp_path / "a").mkdir()
    first, second = tmp_path / "a" / "config", tmp_path / "config"
    first.write_bytes(b"\xef\xbb\xbfusers:\r\n- {name: u, user: {tokenFile: token}}\r\n")
    second.write_text(json.dumps(kubeconfig("https://127.0.0.1:1")))
    config = _load_config({"KUBECONFIG": f"{first}:{tmp_path / 'missing'}:{second}"}).get()
    assert ("shop", None, str(first.with_name("token"))) == (
        config.namespace,
        config.user.token,
        config.user.token_file,
    )


def test_a_pod_uses_its_service_account(monkeypatch):
    monkeypatch.setattr("lightkube.KubeConfig.from_service_account", lambda: "service account")
    assert "service account" == _load_config({"KUBERNETES_SERVICE_HOST": "127.0.0.1"})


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
