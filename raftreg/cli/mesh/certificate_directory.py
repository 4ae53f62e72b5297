"""The directory of `raftreg mesh certs`, in which a certificate, its key and the roots change together.

As in Kubernetes' volumes, the files are links into `.current`, which is a link to one version of all three.
"""

import fcntl
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftreg.cli.common.transport import CommandFailed

_MODES: Final = {"cert.pem": 0o644, "key.pem": 0o600, "ca.pem": 0o644}
_CURRENT: Final = ".current"
_VERSION: Final = ".raftreg-"


class CertificateDirectory:
    """Its methods raise CommandFailed. It is locked from the first write until `close`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock: int | None = None

    def close(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def write(self, cert_pem: str, key_pem: str, ca_pem: str) -> bool:
        """Return whether the files had to be changed."""
        files = dict(zip(_MODES, (cert_pem.encode(), key_pem.encode(), ca_pem.encode()), strict=True))
        try:
            self._claim()
            with suppress(FileNotFoundError):
                if all((self._path / name).read_bytes() == data for name, data in files.items()):
                    return False
            self._swap(files)
        except OSError as error:
            raise CommandFailed(f"cannot write to {self._path}: {error.strerror}") from None
        return True

    def _claim(self) -> None:
        self._path.mkdir(parents=True, exist_ok=True)
        if self._lock is None:
            self._lock = os.open(self._path, os.O_RDONLY)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandFailed(
                f"Another `raftreg mesh certs` writes to {self._path}. Stop it first."
            ) from None
        for name in _MODES:
            file = self._path / name
            if os.path.lexists(file) and not (file.is_symlink() and file.readlink() == Path(_CURRENT, name)):
                raise CommandFailed(f"{file} was not written by this command. Move it, or use another --dir.")

    def _swap(self, files: dict[str, bytes]) -> None:
        current = self._path / _CURRENT
        # The version that is replaced now stays, for programs that are still reading it.
        for old in self._path.glob(f"{_VERSION}*"):
            if old.resolve() != current.resolve():
                shutil.rmtree(old)
        version = Path(tempfile.mkdtemp(prefix=_VERSION, dir=self._path))
        for name, data in files.items():
            with open(os.open(version / name, os.O_WRONLY | os.O_CREAT, _MODES[name]), "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            if not (self._path / name).is_symlink():
                (self._path / name).symlink_to(Path(_CURRENT, name))
        version.chmod(0o755)
        (version / _CURRENT).symlink_to(version.name)
        (version / _CURRENT).replace(current)
