"""Reads the OpenTelemetry environment variables: exporter, sampler and resource.

As the specification requires, an empty variable is unset, enum values are case-insensitive, and an invalid value is
logged and ignored.
"""

import logging
import re
import ssl
from base64 import b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, TypeVar
from urllib.parse import SplitResult, unquote, urlsplit

from raftreg.errors import ConfigError
from raftreg.tracing.spans import Attributes, Sampler, follow_caller

log = logging.getLogger(__name__)

T = TypeVar("T")
_TIMEOUT_MS: Final = 10_000.0
_TIMEOUT_MS_MAX: Final = 2**31 - 1  # used for a timeout of 0, which means no limit
_ROOT_SAMPLERS: Final = ("always_on", "always_off", "traceidratio")
_SAMPLERS: Final = (*_ROOT_SAMPLERS, *(f"parentbased_{root}" for root in _ROOT_SAMPLERS))
_HEADER_NAME: Final = r"[A-Za-z0-9!#$%&'*+.^_`|~-]+"


@dataclass(frozen=True, slots=True)
class Collector:
    """Where to send spans, and how."""

    url: str
    headers: Mapping[str, str]
    timeout_s: float
    is_gzip: bool
    tls: ssl.SSLContext | None


def is_enabled(environ: Mapping[str, str]) -> bool:
    """Return whether the environment enables tracing."""
    return (
        any(environ.get(name, "").strip() for name in _option("ENDPOINT"))
        and _read(environ, ("OTEL_SDK_DISABLED",), _one_of("true", "false"), "false") == "false"
        and _read(environ, ("OTEL_TRACES_EXPORTER",), _has_otlp, True)
    )


def read_collector(environ: Mapping[str, str]) -> Collector:
    """Return the collector settings. Raises ConfigError without a valid endpoint; there is no default."""
    own, shared = _option("ENDPOINT")
    url = _read(environ, (own,), _url, None)
    if url is None:
        url = _read(environ, (shared,), _url, None)
        if url is None:
            raise ConfigError(f"{shared} names no collector")
        url = url._replace(path=url.path.rstrip("/") + "/v1/traces")
    _read(environ, _option("PROTOCOL"), _one_of("http/protobuf"), "")
    headers: dict[str, str] = _read(environ, _option("HEADERS"), _headers, {})
    # urllib takes no credentials from a URL.
    credentials, _, host = url.netloc.rpartition("@")
    if credentials:
        headers = {"Authorization": f"Basic {b64encode(unquote(credentials).encode()).decode()}", **headers}
    return Collector(
        url=url._replace(netloc=host).geturl(),
        headers=headers,
        timeout_s=_read(environ, _option("TIMEOUT"), _milliseconds, _TIMEOUT_MS) / 1000,
        is_gzip=_read(environ, _option("COMPRESSION"), _one_of("gzip", "none"), "none") == "gzip",
        tls=_tls(environ) if url.scheme == "https" else None,
    )


def read_resource(environ: Mapping[str, str], node: str, version: str) -> Attributes:
    own = {"service.name": "raftreg", "service.instance.id": node, "service.version": version}
    given: dict[str, str] = _read(environ, ("OTEL_RESOURCE_ATTRIBUTES",), _pairs, {})
    if name := _read(environ, ("OTEL_SERVICE_NAME",), str, ""):
        given["service.name"] = name
    return tuple((own | given).items())


def read_sampler(environ: Mapping[str, str]) -> Sampler:
    name = _read(environ, ("OTEL_TRACES_SAMPLER",), _one_of(*_SAMPLERS), "parentbased_always_on")
    if name == "parentbased_always_on":
        return follow_caller
    follows = name.startswith("parentbased_")
    share = 0.0 if name.endswith("always_off") else 1.0
    if name.endswith("traceidratio"):
        share = _read(environ, ("OTEL_TRACES_SAMPLER_ARG",), _share, 1.0)
    bound = share * 2**64

    def samples(trace: str, parent: str, is_recorded: bool) -> bool:
        return is_recorded if follows and parent else int(trace[16:], 16) < bound

    return samples


def _option(name: str) -> tuple[str, str]:
    """Return an exporter option's variable names, the trace-specific one first."""
    return f"OTEL_EXPORTER_OTLP_TRACES_{name}", f"OTEL_EXPORTER_OTLP_{name}"


def _read(environ: Mapping[str, str], names: tuple[str, ...], parse: Callable[[str], T], default: T) -> T:
    """Return the first valid value. `parse` raises ConfigError with advice. Values are not logged: some are secrets."""
    for name in names:
        if text := environ.get(name, "").strip():
            try:
                return parse(text)
            except ConfigError as error:
                log.warning("%s is ignored: %s", name, error)
    return default


def _one_of(*options: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text.lower() not in options:
            raise ConfigError(f"write {' or '.join(options)}")
        return text.lower()

    return parse


def _has_otlp(text: str) -> bool:
    """Return whether a list of exporters includes otlp."""
    names = {name.strip().lower() for name in text.split(",")} - {""}
    supported = names & {"otlp", "none"}
    if not supported:
        raise ConfigError("write otlp or none")
    if names != supported:
        log.warning(
            "OTEL_TRACES_EXPORTER: only otlp is supported, not %s", ", ".join(sorted(names - supported))
        )
    return "otlp" in supported


def _url(text: str) -> SplitResult:
    try:
        url = urlsplit(text)
        is_http = url.scheme in ("http", "https")
        if is_http and url.hostname and url.port != 0 and re.fullmatch("[!-~]+", text):
            return url
    except ValueError as error:
        raise ConfigError("write http://HOST:4318") from error
    raise ConfigError("write http://HOST:4318")


def _milliseconds(text: str) -> float:
    return min(_number(text, float("inf"), "a number of milliseconds") or _TIMEOUT_MS_MAX, _TIMEOUT_MS_MAX)


def _share(text: str) -> float:
    return _number(text, 1, "a number from 0 to 1")


def _number(text: str, maximum: float, expected: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = -1
    if not 0 <= number <= maximum:
        raise ConfigError(f"write {expected}")
    return number


def _pairs(text: str) -> dict[str, str]:
    """Parse `a=1,b=2`, in which names and values may be percent-encoded."""
    parts = [part.partition("=") for part in text.split(",") if part.strip()]
    if not all(name.strip() and sign for name, sign, _ in parts):
        raise ConfigError("write NAME=VALUE,NAME=VALUE")
    return {unquote(name.strip()): unquote(value.strip()) for name, _, value in parts}


def _headers(text: str) -> dict[str, str]:
    headers = _pairs(text)
    if not all(
        re.fullmatch(_HEADER_NAME, name) and re.fullmatch("[ -~]*", value) for name, value in headers.items()
    ):
        raise ConfigError("a name or value has characters that an HTTP header cannot have")
    return headers


def _tls(environ: Mapping[str, str]) -> ssl.SSLContext:
    def load_ca(file: str) -> ssl.SSLContext:
        try:
            return ssl.create_default_context(cafile=file)
        except OSError as error:
            raise ConfigError(f"{file} cannot be read: {error}") from None

    def load_client_cert(file: str) -> None:
        try:
            # The empty passphrase keeps OpenSSL from prompting for one.
            context.load_cert_chain(file, _read(environ, _option("CLIENT_KEY"), str, None), "")
        except OSError as error:
            raise ConfigError(f"{file} or its key cannot be read: {error}") from None

    context = _read(environ, _option("CERTIFICATE"), load_ca, None) or ssl.create_default_context()
    _read(environ, _option("CLIENT_CERTIFICATE"), load_client_cert, None)
    return context
