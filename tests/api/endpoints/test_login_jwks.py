"""Logins with keys that the node downloads, and selectors that test for a claim."""

import asyncio
import json
import ssl
import time
from contextlib import asynccontextmanager

import jwt
import pytest
from aiohttp import web

from raftreg.api.logins import jwks
from raftreg.api.logins.auth_method import parse_config
from raftreg.errors import Refused
from tests.api.endpoints.test_logins import ISSUER, SERVICE, STRANGER, ask, log_in, opened
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.certificates import Authority
from tests.fake_clock import FakeClock

pytestmark = pytest.mark.real_time

CLAIMS = {
    name: value
    for name, value in ISSUER.config.items()
    if name not in ("JWTValidationPubKeys", "BoundIssuer")
}
UNUSABLE = [
    {"kty": "AKP", "pub": "AAAA"},
    {"kty": "oct", "k": "AAAA"},
    {"kty": "RSA"},
    {"kty": "EC", "x": 1},
    7,
]


def _token(issuer, kid, **claims):
    whole = jwt.decode(issuer.token(**claims), options={"verify_signature": False})
    return jwt.encode(whole, issuer.key, "ES256", {"kid": kid} if kid else None)


class Site:
    """The web server of an issuer. `pages` has a body, a response or a handler for each path."""

    def __init__(self):
        self.url, self.pages, self.requests = "", {}, 0

    def publish(self, **issuers):
        """Serve the keys of these issuers under their IDs, after some that must be skipped."""
        keys = [
            jwt.algorithms.ECAlgorithm.to_jwk(issuer.key.public_key(), as_dict=True) | {"kid": kid}
            for kid, issuer in issuers.items()
        ]
        self.pages["/keys"] = json.dumps({"keys": [*UNUSABLE, *keys]})

    async def respond(self, request):
        self.requests += 1
        page = self.pages.get(request.path)
        if callable(page):
            return await page(request)
        return web.Response(text=page, status=200 if page else 404)


@asynccontextmanager
async def _site(files=None):
    site, context = Site(), None
    if files:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*files)
    runner = web.ServerRunner(web.Server(site.respond, handler_cancellation=True))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
    site.url = f"{'https' if files else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
    site.publish(a=ISSUER)
    try:
        yield site
    finally:
        await runner.cleanup()


@pytest.mark.slow
@pytest.mark.parametrize("kids", [("a", "b"), ("", "")], ids=["with key IDs", "without"])
@async_test(run)
async def test_logins_survive_a_key_rotation(node, *, kids):
    """Keys are cached, and a new one is downloaded at once."""
    async with _site() as site:
        await opened(node, SERVICE, Config=CLAIMS | {"JWKSURL": f"{site.url}/keys"})
        replies = await asyncio.gather(*(log_in(node, _token(ISSUER, kids[0])) for _ in range(5)))
        assert ({200}, 1) == ({reply.status for reply in replies}, site.requests)
        site.publish(b=STRANGER)
        assert 200 == (await log_in(node, _token(STRANGER, kids[1]))).status
        assert 403 == (await log_in(node, _token(ISSUER, kids[0]))).status


@pytest.mark.slow
def test_downloads_are_rate_limited_and_old_keys_expire():
    """Logins need no token, so they must not flood the issuer. A short outage of the issuer stops none."""
    clock, cache = FakeClock(time.time()), jwks.KeyCache()

    async def scenario():
        async def status(token):
            config = parse_config(CLAIMS | {"JWKSURL": f"{site.url}/keys"})
            try:
                await cache.claims(config, token, clock, time.time())
            except Refused as refused:
                return refused.status
            return 200

        async with _site() as site:
            assert (403, 0) == (await status("no JWT"), site.requests)
            assert {403} == {await status(_token(STRANGER, f"k{number}")) for number in range(20)}
            assert jwks.BURST == site.requests
            site.publish(b=STRANGER)
            clock.time += jwks.KEYS_TTL_S + 1
            assert [403, 200] == [await status(_token(ISSUER, "a")), await status(_token(STRANGER, "b"))]
            site.pages.clear()
            clock.time += jwks.KEYS_TTL_S + 1
            assert 200 == await status(_token(STRANGER, "b"))
            clock.time += jwks.KEYS_MAX_AGE_S
            assert 503 == await status(_token(STRANGER, "b"))

    asyncio.run(scenario())


def test_discovery_over_https_with_a_private_ca(tmp_path, caplog):
    """The JWT must be from that issuer, the CA is needed, and keys never come over plain HTTP."""
    ca = Authority(tmp_path)

    async def scenario(node):
        async def status(config, **claims):
            assert 200 == (await ask(node, "PUT", "auth-method/ci", {"Config": CLAIMS | config})).status
            return (await log_in(node, _token(ISSUER, "a", **claims))).status

        async with _site(ca.issue("web")) as site:
            await opened(node, SERVICE)
            for path, issuer, keys in (
                ("", "", site.url),
                ("/other", "", site.url),
                ("/plain", "/plain", "http://127.0.0.1:1"),
            ):
                document = {"issuer": site.url + issuer, "jwks_uri": f"{keys}/keys"}
                site.pages[f"{path}/.well-known/openid-configuration"] = json.dumps(document)
            trust = {"OIDCDiscoveryCACert": ca.files.certificate.read_text()}
            assert 200 == await status({"OIDCDiscoveryURL": site.url} | trust, iss=site.url)
            assert 403 == await status({"OIDCDiscoveryURL": site.url} | trust, iss="other")
            assert 200 == await status(
                {"JWKSURL": f"{site.url}/keys", "JWKSCACert": trust["OIDCDiscoveryCACert"]}
            )
            for path, more, reason in (
                ("", {}, "certificate verify failed"),
                ("/other", trust, "for another issuer"),
                ("/plain", trust, "is not followed"),
            ):
                assert 503 == await status({"OIDCDiscoveryURL": site.url + path} | more, iss=site.url)
                assert reason in caplog.text

    run(scenario)


async def _never_ends(request):
    response = web.StreamResponse()
    await response.prepare(request)
    while True:
        await response.write(b" ")
        await asyncio.sleep(0.02)


async def _redirects(request):
    return web.Response(status=302, headers={"Location": "/keys"})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("page", "reason"),
    [
        (None, "status 404"),
        ("[" * 100_000, "a JWKS document with public keys for signatures is expected"),
        (" " * (jwks.SIZE_MAX + 1), "is larger than"),
        (json.dumps({"keys": [{}] * 101}), "limit: 100"),
        (_never_ends, "no complete response within"),
        (_redirects, "more than 3 redirects"),
    ],
    ids=["missing", "nested", "large", "many keys", "slow", "redirect loop"],
)
def test_a_failed_download_is_explained_in_the_log_only(page, reason, caplog, monkeypatch):
    """The client of a login learns nothing about the URL."""
    if page is _never_ends:
        monkeypatch.setattr(jwks, "TIMEOUT_S", 0.2)

    async def scenario(node):
        async with _site() as site:
            site.pages["/keys"] = page
            await opened(node, SERVICE, Config=CLAIMS | {"JWKSURL": f"{site.url}/keys"})
            reply = await log_in(node)
            assert (503, False) == (reply.status, "127.0.0.1" in reply.text)
            assert reason in caplog.text

    run(scenario)


@async_test(run)
async def test_only_acl_write_sets_the_url(node):
    """The nodes connect to it."""
    await opened(node)
    await ask(node, "PUT", "policy", {"Name": "reader", "Rules": 'acl = "read"'})
    reader = (await ask(node, "PUT", "token", {"Policies": [{"Name": "reader"}]})).json["SecretID"]
    body = {"Config": {"JWKSURL": "http://127.0.0.1:1/keys"}}
    assert 403 == (await ask(node, "PUT", "auth-method/ci", body, reader)).status


@pytest.mark.parametrize(
    ("selector", "with_claims", "without"),
    [
        ('"project" in value', 200, 403),
        ('"project" not in value', 403, 200),
        ('"groups" in list and "dev" in list.groups', 200, 403),
        ("list is empty", 403, 200),
        ('value.project matches "^w"', 200, 403),
        ('"project" in value or value.typo != "x"', 403, 403),
    ],
)
@async_test(run)
async def test_a_selector_tests_whether_a_claim_is_present(node, *, selector, with_claims, without):
    """A missing claim matches no pattern, and an unmapped name accepts no login. The JWTs end with a newline."""
    await opened(node, {"BindType": "service", "BindName": "web", "Selector": selector})
    tokens = ISSUER.token(), ISSUER.token(project=None, groups=None)
    assert [with_claims, without] == [(await log_in(node, f"{token}\n")).status for token in tokens]
