"""Size limits that all protocols share."""

from typing import Final
from urllib.parse import quote

from raftreg.errors import Refused

VALUE_MAX: Final = 512 * 1024  # bytes in the value of a key
NAME_MAX: Final = 65_000  # bytes of a percent-encoded name, so that it fits a 64 KiB request line
_ESCAPED_MAX: Final = 12  # bytes of one escaped character


def check_length(name: str) -> None:
    """Raise Refused (400) for a name or ID that is too long to be used in a URL path."""
    if len(name) * _ESCAPED_MAX > NAME_MAX and (
        len(name) > NAME_MAX or len(quote(name, errors="replace")) > NAME_MAX
    ):
        raise Refused(400, f"A name, ID or key is too long for a path (limit: {NAME_MAX} bytes when escaped)")
