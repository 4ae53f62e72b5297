"""The HTTPS settings."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address
from raftreg.structs import FrozenStruct

FILES: Final = ("tls-cert-file", "tls-key-file", "tls-client-ca-file")


class HttpsOptions(FrozenStruct, frozen=True):
    """The HTTPS address and TLS files. Without a certificate, the node derives one from the cluster key."""

    address: Address
    cert_file: Path | None = None
    key_file: Path | None = None
    client_ca_file: Path | None = None  # CAs for client certificates (mutual TLS)


def https_options(
    address: Address | None,
    files: tuple[Path | None, Path | None, Path | None],
    source: Callable[[str], str],
    *,
    has_key: bool,
) -> HttpsOptions | None:
    """Return the HTTPS settings, or None if it is disabled. Raises ConfigError if they are incomplete.

    `files` are in the order of FILES. `source` returns where a setting was given. `has_key` means that there is a
    cluster key.
    """
    if address is None:
        for name, file in zip(FILES, files, strict=True):
            if file is not None:
                raise ConfigError(f"{source(name)}: HTTPS is not served: give --https HOST:8501 too")
        return None
    for name, file, other in ((FILES[0], files[0], files[1]), (FILES[1], files[1], files[0])):
        if file is None and other is not None:
            raise ConfigError(
                f"{source('https')}: {name} is missing: give --{name} FILE too, the same file if it holds both"
            )
    if files[0] is None and not has_key:
        raise ConfigError(
            f"{source('https')}: there is no certificate, and no cluster key to derive one from. Pass "
            "`--tls-cert-file` and `--tls-key-file`. To create both, run `raftreg tls cert create "
            "--server`."
        )
    return HttpsOptions(address, *files)
