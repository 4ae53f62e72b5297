"""Finds the nodes, the token and the certificates in arguments and variables, as the command line does."""

import os
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from raftreg.addresses import HttpsAddress
from raftreg.errors import ConfigError
from raftreg.node_variables import THIS_MACHINE, find_variable, parse_node, wants_https
from raftreg.runtime.redaction import any_uuid, redact

_TOKENS: Final = ("RAFTREG_HTTP_TOKEN", "CONSUL_HTTP_TOKEN")


def node_urls(
    addresses: str | Iterable[str] | None, environ: Mapping[str, str] = os.environ
) -> tuple[str, ...]:
    """Return the URLs of the nodes, such as `http://10.0.0.1:8500`. Raises ConfigError with a text for the user."""
    if addresses is None:
        addresses = find_variable("HTTP_ADDR", environ) or THIS_MACHINE
    parts = addresses.split(",") if isinstance(addresses, str) else addresses
    nodes = [parse_node(part.strip(), is_https=wants_https(environ)) for part in parts if part.strip()]
    if not nodes:
        raise ConfigError("no node is named: write http://10.0.0.1:8500,http://10.0.0.2:8500")
    return tuple(
        dict.fromkeys(f"{'https' if isinstance(node, HttpsAddress) else 'http'}://{node}" for node in nodes)
    )


def token_source(
    token: str | None, environ: Mapping[str, str] = os.environ, file: str | None = None
) -> Callable[[], str]:
    """Return a function that gives the token for a request, or "". A file is read each time, as it may be replaced.

    `token` comes first, then the one in `file`, then the variables. For a text that is no token, the source or its
    function raises ConfigError, without showing the text.
    """
    if token is not None:
        return partial(str, token and _checked(token, "token="))
    file, variable = token_place(environ, file)
    if file:
        return partial(_read, file)
    return partial(str, _checked(environ[variable], variable)) if variable else str


def token_place(environ: Mapping[str, str], file: str | None = None) -> tuple[str, str]:
    """Return the name of the file or of the variable that holds the token. Both are "" without one."""
    if file:
        return file, ""
    for variable in _TOKENS:
        # The file comes first, as for `consul`.
        if name := environ.get(f"{variable}_FILE"):
            return name, ""
        if environ.get(variable, "").strip():
            return "", variable
    return "", ""


def _read(name: str) -> str:
    try:
        text = Path(name).expanduser().read_text(encoding="utf-8", errors="replace")
    except (OSError, RuntimeError) as error:
        why = getattr(error, "strerror", None) or error
        # The name may be the token itself, by mistake.
        raise ConfigError(f"{masked(name)} cannot be read: {why}") from None
    return _checked(text, name)


def _checked(text: str, source: str) -> str:
    token = text.strip()
    if not token or not token.isascii() or not token.isprintable() or " " in token:
        raise ConfigError(f"{source} holds no token: the SecretID alone is expected, on one line")
    return token


def masked(text: str) -> str:
    """Return the text without UUIDs, because the secrets of tokens are some."""
    return redact(text, hides=any_uuid)
