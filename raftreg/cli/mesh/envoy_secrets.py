"""Passes a rotated token and renewed TLS files on to a running Envoy.

Envoy reads the files in its bootstrap only once. It does follow a file with SDS resources, if that is replaced by a
rename, so the credentials are copied into such files.
"""

import fcntl
import json
import os
import socket
import tempfile
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from raftreg.cli.common.transport import CommandFailed, TokenSource
from raftreg.errors import ConfigError
from raftreg.tls.client import client_tls
from raftreg.xds.bootstrap import CLIENT_CERTIFICATE, NODE_CA, TOKEN, ClientTlsFiles, secret_file
from raftreg.xds.envoy import ALL_TYPE_URLS, Json

ADMIN_SOCKET: Final = "admin.sock"
_USUAL_PARENTS: Final = ("/tmp", "/dev/shm")


def private_directory(cleanup: ExitStack) -> Path | None:
    """Create a directory that only this user can enter, for Envoy's secrets and its admin socket.

    Return None if no temporary directory is usable, as on a read-only file system.
    """
    for parent in filter(None, (os.environ.get("TMPDIR"), *_USUAL_PARENTS)):
        with suppress(OSError):
            return cleanup.enter_context(_directory_in(Path(parent).absolute()))
    return None


@contextmanager
def _directory_in(parent: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="raftreg-envoy-", dir=parent) as name:
        directory = Path(name)
        _check_usable(directory / ADMIN_SOCKET)
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            # systemd-tmpfiles deletes old files, unless their directory is locked. Not all file systems have locks.
            with suppress(OSError):
                fcntl.flock(descriptor, fcntl.LOCK_SH)
            yield directory
        finally:
            os.close(descriptor)


def _check_usable(path: Path) -> None:
    """Raise OSError if the file system is full or has no sockets, or if the path is too long for a socket."""
    path.write_text("probe")
    path.unlink()
    with socket.socket(socket.AF_UNIX) as probe:
        probe.bind(str(path))
    path.unlink()


class EnvoySecrets:
    def __init__(self, directory: Path, token: TokenSource | None, tls: ClientTlsFiles | None) -> None:
        """`token` is None unless the token comes from a file."""
        self._directory = directory
        self._token = token
        self._tls = tls
        self._written: dict[str, Json] = {}
        self._was_tls_usable = False

    def refresh(self) -> None:
        """Write the secrets that have changed. Raises CommandFailed, after which Envoy keeps the previous ones."""
        try:
            if self._token is not None:
                self._write(TOKEN, {"generic_secret": {"secret": {"inline_string": self._token()}}})
            if self._tls is not None:
                self._refresh_tls(self._tls)
        except (OSError, ConfigError) as error:
            raise CommandFailed(f"the credentials cannot be passed to Envoy: {error}") from None

    def _refresh_tls(self, tls: ClientTlsFiles) -> None:
        """Pass on only usable files, because an Envoy that restarts has nothing but these copies."""
        secrets = _tls_secrets(tls)
        if any(self._written.get(name) != fields for name, fields in secrets.items()):
            try:
                client_tls(tls.ca_file, certificate=tls.certificate, key=tls.key)
            except ConfigError:
                # A renewal replaces the certificate and its key one after the other, so one failure is normal.
                if not self._was_tls_usable:
                    raise
                self._was_tls_usable = False
                return
        self._was_tls_usable = True
        for name, fields in secrets.items():
            self._write(name, fields)

    def _write(self, name: str, fields: Json) -> None:
        if self._written.get(name) == fields:
            return
        resource = {"@type": ALL_TYPE_URLS["secrets"], "name": name, **fields}
        temporary = self._directory / "next"
        temporary.write_text(json.dumps({"resources": [resource]}))
        temporary.replace(secret_file(self._directory, name))
        self._written[name] = fields


def _tls_secrets(tls: ClientTlsFiles) -> dict[str, Json]:
    secrets: dict[str, Json] = {NODE_CA: {"validation_context": {"trusted_ca": _content(tls.ca_file)}}}
    if tls.certificate is not None:
        pair = {
            "certificate_chain": _content(tls.certificate),
            "private_key": _content(tls.key or tls.certificate),
        }
        secrets[CLIENT_CERTIFICATE] = {"tls_certificate": pair}
    return secrets


def _content(file: str) -> Json:
    content = Path(file).expanduser().read_bytes()
    # Without a CA, Envoy would not verify the nodes.
    if not content:
        raise OSError(f"{file} is empty")
    return {"inline_bytes": b64encode(content).decode()}
