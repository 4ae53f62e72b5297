"""Downloads and caches the key sets of issuers, and verifies JWTs with them.

Anyone may attempt a login, so the downloads that logins cause are rate limited, and concurrent logins share one.
"""

import asyncio
import json
import logging
import ssl
from math import inf
from typing import TYPE_CHECKING, Any, Final

from aiohttp import ClientError, ClientSession, DummyCookieJar, TCPConnector
from msgspec.structs import replace
from yarl import URL

from raftreg.api.logins.auth_method import JwtConfig, KeySource
from raftreg.api.logins.jwt import BadSignature, key_id, verified_claims
from raftreg.clock import Clock
from raftreg.errors import Refused
from raftreg.runtime.lru_cache import put_bounded
from raftreg.tls.client import trust_like_go

if TYPE_CHECKING:
    from raftreg.tls.jwks import SigningKey

log = logging.getLogger(__name__)

# --- Downloads, directly or by OpenID Connect discovery, within limits on time and size

TIMEOUT_S: Final = 5.0  # for all requests of one download
SIZE_MAX: Final = 512 * 1024  # bytes of a document
_REDIRECTS_MAX: Final = 3
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
_DISCOVERY: Final = "/.well-known/openid-configuration"
_HEADERS: Final = {"Accept": "application/json, */*", "Accept-Encoding": "identity"}


async def download(source: KeySource) -> tuple[str, tuple["SigningKey", ...]]:
    """Return the issuer that discovery names, or "", and the keys. Raises ValueError with the reason."""
    try:
        connector = TCPConnector(ssl=await asyncio.to_thread(_ssl_context, source.ca))
        async with (
            ClientSession(
                connector=connector, headers=_HEADERS, cookie_jar=DummyCookieJar(), auto_decompress=False
            ) as session,
            asyncio.timeout(TIMEOUT_S),
        ):
            issuer, url = (
                await _discover(session, source.url) if source.is_discovery else ("", URL(source.url))
            )
            document = await _get(session, url)
    except TimeoutError:
        raise ValueError(f"no complete response within {TIMEOUT_S:g} s") from None
    except (ClientError, OSError) as error:
        raise ValueError(str(error) or type(error).__name__) from None
    return issuer, await asyncio.to_thread(_parse, document)


def _parse(document: bytes) -> tuple["SigningKey", ...]:
    """Call it in a worker thread: the first import of `jwt` is slow."""
    from raftreg.tls.jwks import parse_key_set

    return parse_key_set(document)


def _ssl_context(ca: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=ca or None)
    trust_like_go(context)
    return context


async def _discover(session: ClientSession, base: str) -> tuple[str, URL]:
    """Return the issuer and the URL of its key set."""
    url = URL(base.rstrip("/") + _DISCOVERY)
    text = await _get(session, url)
    try:
        document = json.loads(text)
    except (ValueError, RecursionError):
        document = None
    match document:
        case {"issuer": str(issuer), "jwks_uri": str(keys)}:
            if issuer.rstrip("/") != base.rstrip("/"):
                raise ValueError(f"the discovery document is for another issuer: {issuer[:200]!r}")
            return issuer, _resolve_link(url, keys)
    raise ValueError("the discovery document is not a JSON object with issuer and jwks_uri")


async def _get(session: ClientSession, url: URL) -> bytes:
    for _ in range(_REDIRECTS_MAX + 1):
        async with session.get(url, allow_redirects=False) as response:
            if response.status in _REDIRECTS and "Location" in response.headers:
                url = _resolve_link(url, response.headers["Location"])
                continue
            if response.status != 200:
                raise ValueError(f"the server responded with status {response.status}")
            body = bytearray()
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > SIZE_MAX:
                    raise ValueError(f"the document is larger than {SIZE_MAX} bytes")
            return bytes(body)
    raise ValueError(f"more than {_REDIRECTS_MAX} redirects")


def _resolve_link(base: URL, reference: str) -> URL:
    """Resolve a link. Raises ValueError for a downgrade from HTTPS to HTTP, or for any other scheme."""
    url = base.join(URL(reference))
    if url.scheme not in ("https", base.scheme):
        raise ValueError(f"a link from {base.scheme} to {url.scheme[:20]!r} is not followed")
    return url


KEYS_TTL_S: Final = 300.0  # after that, the next login downloads the keys again
KEYS_MAX_AGE_S: Final = 3600.0  # how long keys are used while the issuer is unreachable
INTERVAL_S: Final = 5.0  # between two downloads, once the burst is used up
BURST: Final = 3
_SOURCES_MAX: Final = 256
_UNAVAILABLE: Final = "the keys of the issuer cannot be downloaded: the node's log has the reason"


class _CachedKeys:
    def __init__(self, source: KeySource, clock: Clock) -> None:
        self._source = source
        self._clock = clock
        self.issuer = ""
        self.keys: tuple[SigningKey, ...] = ()
        self.failure = ""  # why the last download failed
        self._loaded_at = -inf
        self._used_until = -inf  # rate limiter state (GCRA)
        self._download: asyncio.Task[None] | None = None

    @property
    def age_s(self) -> float:
        return self._clock.now() - self._loaded_at

    async def refresh(self, *, wait: bool = True) -> None:
        """Download the keys unless the rate limit forbids it, or join the download in progress."""
        now = self._clock.now()
        if self._download is None and self._used_until - now <= (BURST - 1) * INTERVAL_S:
            self._used_until = max(self._used_until, now) + INTERVAL_S
            self._download = asyncio.create_task(self._load())
        if self._download is not None and wait:
            await asyncio.shield(self._download)

    async def _load(self) -> None:
        try:
            self.issuer, self.keys = await download(self._source)
        except ValueError as error:
            if str(error) != self.failure:
                log.warning("the keys for logins cannot be downloaded from %s: %s", self._source.url, error)
            self.failure = str(error)
        else:
            self.failure = ""
            self._loaded_at = self._clock.now()
        finally:
            self._download = None


class KeyCache:
    """The key sets that the auth methods of one node use."""

    def __init__(self) -> None:
        self._sources: dict[KeySource, _CachedKeys] = {}

    async def claims(self, config: JwtConfig, token: str, clock: Clock, now_s: float) -> dict[str, Any]:
        """Return the verified claims of a JWT. Raises Refused: 403 with the reason, or 503 without keys."""
        if config.source is None:
            return await asyncio.to_thread(verified_claims, config, token, now_s)
        kid = await asyncio.to_thread(key_id, config, token)
        cached = self._cached_keys(config.source, clock)
        if cached.age_s > KEYS_MAX_AGE_S or (kid and all(key.id not in (kid, "") for key in cached.keys)):
            await cached.refresh()
        elif cached.age_s > KEYS_TTL_S:
            # While the issuer is down, logins do not wait for each new attempt.
            await cached.refresh(wait=not cached.failure)
        elif not kid or all(key.id != kid for key in cached.keys):
            # Without key IDs, only a failed verification shows that the keys may have been rotated.
            try:
                return await _verify(cached, config, token, kid, now_s)
            except BadSignature:
                await cached.refresh()
        return await _verify(cached, config, token, kid, now_s)

    def _cached_keys(self, source: KeySource, clock: Clock) -> _CachedKeys:
        cached = self._sources.pop(source) if source in self._sources else _CachedKeys(source, clock)
        put_bounded(self._sources, source, cached, _SOURCES_MAX)
        return cached


async def _verify(
    cached: _CachedKeys, config: JwtConfig, token: str, kid: str, now_s: float
) -> dict[str, Any]:
    if cached.age_s > KEYS_MAX_AGE_S:
        raise Refused(503, _UNAVAILABLE)
    issuer = cached.issuer
    keys = tuple(key.pem for key in cached.keys if not kid or key.id in (kid, ""))
    claims = await asyncio.to_thread(verified_claims, replace(config, keys=keys), token, now_s)
    if issuer and claims.get("iss") != issuer:
        raise Refused(403, "error validating claims: the issuer claim (iss) is not that of OIDCDiscoveryURL")
    return claims
