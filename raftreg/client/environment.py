"""Parses node addresses and the connection-related environment variables, for the CLI and the client library.

Each variable can have the prefix RAFTREG_ or CONSUL_; RAFTREG_ takes precedence.
"""

import codecs
import os
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address, HttpsAddress, parse_address
from raftreg.runtime.redaction import any_uuid, redact
from raftreg.tls.client import ClientTls, client_tls

THIS_MACHINE: Final = "127.0.0.1"
DEFAULT_PORT: Final = 8500
HTTPS_PORT: Final = 8501
_PORTS: Final = {"": 0, "http": 80, "https": 443}  # by scheme
_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}
# In the order in which `client_tls` takes them.
_TLS_FILE_VARIABLES: Final = ("CACERT", "CAPATH", "CLIENT_CERT", "CLIENT_KEY")
TLS_VARIABLES: Final = (*_TLS_FILE_VARIABLES, "TLS_SERVER_NAME")


def _log_warning(message: str, *arguments: object) -> None:
    import logging  # Every command imports this module, and most never log.

    logging.getLogger("raftreg.client").warning(message, *arguments)


def _log_recovery(message: str) -> None:
    from raftreg.client.supervision import log_recovery  # It imports logging.

    log_recovery(message)


def find_variable(name: str, environ: Mapping[str, str]) -> str | None:
    """Return the value of RAFTREG_<name> or CONSUL_<name>, or None if both are unset or empty."""
    return environ.get(f"RAFTREG_{name}") or environ.get(f"CONSUL_{name}") or None


def anchored_path(name: str | Path) -> Path:
    """Return a path that names the same file after the program has changed its directory."""
    path = Path(os.path.expanduser(name))
    try:
        return path.absolute()
    except FileNotFoundError:  # The directory was deleted. The first use of the path reports that.
        return path


def wants_https(environ: Mapping[str, str]) -> bool:
    """Return whether HTTP_SSL forces HTTPS for all addresses."""
    return _env_bool("HTTP_SSL", environ, default=False)


def tls_from(environ: Mapping[str, str], given: Mapping[str, str] | None = None) -> ClientTls:
    """Build the TLS settings from the environment, overridden by `given`. Raises ConfigError."""
    files = [(given or {}).get(name) or find_variable(name, environ) for name in TLS_VARIABLES]
    return client_tls(*files, verify=_env_bool("HTTP_SSL_VERIFY", environ, default=True))


class ReloadingTls:
    """A function like `tls_from` that reads the files again when they have changed."""

    def __init__(
        self,
        environ: Mapping[str, str],
        given: Mapping[str, str] | None = None,
        warn: Callable[[str], object] = _log_warning,
        inform: Callable[[str], object] = _log_recovery,
    ) -> None:
        self._environ = environ
        self._given = given or {}
        self._warn = warn
        self._inform = inform
        self._has_warned = False  # since the files were last usable
        self._tls: ClientTls | None = None
        self._loaded_versions: list[object] = []
        self._failures = 0  # in a row

    def __call__(self) -> ClientTls:
        """Return the current settings. Raises ConfigError only if the files have never been usable."""
        versions = self._file_versions()
        if self._tls is None or versions != self._loaded_versions:
            try:
                self._tls = tls_from(self._environ, self._given)
            except ConfigError as error:
                if self._tls is None:
                    raise
                # A renewal replaces the certificate and its key one after the other, so one failure is normal.
                self._failures += 1
                if self._failures == 1:
                    return self._tls
                self._warn(f"The previous certificates stay in use until the files are fixed. {error}")
                self._has_warned = True
            else:
                if self._has_warned:
                    self._has_warned = False
                    self._inform("The certificate files are usable again.")
            self._failures = 0
            self._loaded_versions = versions
        return self._tls

    def _file_versions(self) -> list[object]:
        versions: list[object] = []
        for variable in _TLS_FILE_VARIABLES:
            if name := self._given.get(variable) or find_variable(variable, self._environ):
                files = sorted(Path(name).rglob("*")) if variable == "CAPATH" else [Path(name)]
                versions += map(_file_version, files)
        return versions


def tls_source(
    urls: Iterable[str],
    ca_file: str | Path | None,
    client_cert: str | Path | None,
    client_key: str | Path | None,
) -> ReloadingTls:
    """Return the TLS settings for a client's arguments. Raises ConfigError if a given file is unusable.

    After `truststore.inject_into_ssl()`, connections trust the system's CAs in addition to `ca_file`.
    """
    # A certificate must not be paired with another one's key from the environment.
    files = {"CACERT": ca_file, "CLIENT_CERT": client_cert, "CLIENT_KEY": client_key or client_cert}
    given = {variable: str(anchored_path(file)) for variable, file in files.items() if file}
    source = ReloadingTls(os.environ, _anchored_tls_variables() | given)
    if given:
        if not any(url.startswith("https:") for url in urls):
            raise ConfigError(
                "`ca_file`, `client_cert` and `client_key` need addresses that begin with https://."
            )
        source()
    return source


def _anchored_tls_variables() -> dict[str, str]:
    """Return absolute paths for the environment variables that have relative ones."""
    anchored = {}
    for variable in _TLS_FILE_VARIABLES:
        name = find_variable(variable, os.environ)
        if name and not os.path.isabs(name):
            anchored[variable] = str(anchored_path(name))
    return anchored


def _file_version(file: Path) -> tuple[int, int, int] | None:
    try:
        status = file.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns


def _env_bool(name: str, environ: Mapping[str, str], *, default: bool) -> bool:
    text = find_variable(name, environ)
    if text is None:
        return default
    if text.lower() not in _BOOLEANS:
        raise ConfigError(f'{name}: "{text}" is neither true nor false')
    return _BOOLEANS[text.lower()]


def parse_node(text: str, *, is_https: bool = False) -> Address:
    """Parse a node's API address: `10.0.0.1:8500`, `http://10.0.0.1`, `localhost`, or a local port.

    Returns an HttpsAddress for `https://` or with `is_https`. As in the `consul` CLI, the default port is 8500 (8501
    for HTTPS) without a scheme, and 80 or 443 with one. Raises ConfigError.
    """
    _reject_credentials(text)
    text, _, _query = text.partition("?")  # It may hold a token, which no error must quote.
    scheme, _, rest = text.rpartition("://")
    if scheme not in _PORTS:
        raise ConfigError(f'"{text}": only http:// and https:// are supported')
    is_https = is_https or scheme == "https"
    try:
        netloc = urlsplit(f"//{rest}").netloc
        if netloc.isascii() and netloc.isdigit():
            netloc = f"{THIS_MACHINE}:{netloc}"
        # The colons inside the brackets of an IPv6 address do not introduce a port.
        _, _, after_brackets = netloc.rpartition("]")
        if ":" not in after_brackets:
            api_port = HTTPS_PORT if is_https else DEFAULT_PORT
            port = _PORTS[scheme] if scheme else api_port
            netloc = f"{netloc}:{port}"
        address = parse_address(netloc)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if address.host.isdigit():
        raise ConfigError(f'bad address "{text}": {address.host} is not a host; write HOST:PORT')
    return HttpsAddress(*address) if is_https else address


def parse_nodes(
    parts: Iterable[str], environ: Mapping[str, str], warn: Callable[[str], object] = _log_warning
) -> list[Address]:
    """Parse a list of API addresses, ignoring empty ones. Raises ConfigError.

    A scheme applies only to its own address. `https://a,b` causes a warning and not an error, because released programs
    may use such a list.
    """
    texts = [part.strip() for part in parts if part.strip()]
    nodes = [parse_node(text, is_https=wants_https(environ)) for text in texts]
    is_https = [isinstance(node, HttpsAddress) for node in nodes]
    lacks_scheme = any("://" not in text for text in texts)
    if lacks_scheme and any(is_https) and not all(is_https):
        warn(
            "An address without a scheme gets the token and all data unencrypted. Write https:// before each address."
        )
    return nodes


def _reject_credentials(text: str) -> None:
    """Raise ConfigError if an address has a user name or password, without quoting it."""
    if "@" in text:
        raise ConfigError("An address must not contain a user name or password. Use an ACL token instead.")


# --- Precedence of arguments and environment variables

_TOKEN_VARS: Final = ("RAFTREG_HTTP_TOKEN", "CONSUL_HTTP_TOKEN")


def node_urls(
    addresses: str | Iterable[str] | None, environ: Mapping[str, str] = os.environ
) -> tuple[str, ...]:
    """Return the node URLs, such as `http://10.0.0.1:8500`. Raises ConfigError."""
    if addresses is None:
        addresses = find_variable("HTTP_ADDR", environ) or THIS_MACHINE
    parts = addresses.split(",") if isinstance(addresses, str) else list(addresses)
    # Check all parts first, because a password may contain a comma.
    _reject_credentials("".join(parts))
    nodes = parse_nodes(parts, environ)
    for part in parts:
        _scheme, _, rest = part.strip().rpartition("://")
        place, _, query = rest.partition("?")
        host, _, path = place.partition("/")
        if query:
            _log_warning("The query in the address of %s is ignored. Remove it.", host)
        if path.strip("/") not in ("", "v1"):
            _log_warning(
                "The path in the address of %s is ignored, and requests go to /v1/. Remove the path.", host
            )
    if not nodes:
        raise ConfigError("no node is named: write http://10.0.0.1:8500,http://10.0.0.2:8500")
    urls = [f"https://{node}" if isinstance(node, HttpsAddress) else f"http://{node}" for node in nodes]
    return tuple(dict.fromkeys(urls))  # without duplicates


def token_source(
    token: str | None, environ: Mapping[str, str] = os.environ, file: str | None = None
) -> Callable[[], str]:
    """Return a function that returns the token, or "". A token file is read on each call, to allow rotation.

    The precedence is `token`, `file`, environment variables. A malformed token raises ConfigError, which does not
    reveal it.
    """
    if token is not None:
        return partial(_fixed_token, _valid_token(token, "token=") if token else "")
    file, variable = token_place(environ, file)
    if file:
        return _TokenFile(file)
    return partial(_fixed_token, _valid_token(environ[variable], variable) if variable else "")


def _fixed_token(token: str) -> str:
    return token


def token_place(environ: Mapping[str, str], file: str | None = None) -> tuple[str, str]:
    """Return (file name, variable name) for the source of the token. At most one is not empty."""
    if file:
        return file, ""
    for variable in _TOKEN_VARS:
        # The file takes precedence, as in the `consul` CLI.
        if name := environ.get(f"{variable}_FILE"):
            return name, ""
        if environ.get(variable, "").strip():
            return "", variable
    return "", ""


class _TokenFile:
    """A function that reads the token from a file."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._path = anchored_path(name)
        self._token = ""

    def __call__(self) -> str:
        text = _read(self._path, self._name)
        # A file that is rewritten in place, as by a shell's `>`, is empty until the new token is there.
        if text or not self._token:
            self._token = _valid_token(text, self._name)
        return self._token


def _read(path: Path, name: str) -> str:
    try:
        content = path.read_bytes()
    except OSError as error:
        # The name may be the token itself, by mistake.
        raise ConfigError(f"{masked(name)} cannot be read: {error.strerror}") from None
    # Windows editors add a byte order mark, and PowerShell writes UTF-16.
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return content.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")


def _valid_token(text: str, source: str) -> str:
    token = text.strip()
    if not token or not token.isascii() or not token.isprintable() or " " in token:
        raise ConfigError(f"{source} holds no token: expected only the SecretID, on one line")
    return token


def masked(text: str) -> str:
    """Redact all UUIDs, since token secrets are UUIDs."""
    return redact(text, hides=any_uuid)
