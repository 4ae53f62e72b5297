"""Passes keys to `ssl`, which loads them only from files. The client uses this without `cryptography`."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def private_file(text: str) -> Iterator[str]:
    """Yield the path of a file that only this user can read. On Linux it is in memory, as /tmp may be read-only."""
    if hasattr(os, "memfd_create"):
        file = os.memfd_create("certificate")
        path = f"/proc/self/fd/{file}"
        os.fchmod(file, 0o600)
    else:
        file, path = tempfile.mkstemp()  # mode 0600
    try:
        with open(file, "w", encoding="ascii") as writer:
            writer.write(text)
            writer.flush()
            yield path
    finally:
        if not path.startswith("/proc/"):
            os.unlink(path)
