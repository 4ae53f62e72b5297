"""Hides the password of a URL, even if the URL is malformed."""

from typing import Final

from raftreg.formats.lazy_regex import lazy_pattern

# A password that was not percent-encoded can contain any character, so it extends to the last "@".
# In `host:80/a@b`, however, the colon begins a port.
_PASSWORD: Final = lazy_pattern(r"(?s)((?:[^:/]*:?//)?[^:/?#\[]*:)(?!//|[0-9]+[/?#]).+@")


def hide_password(url: str) -> str:
    """Replace the password with `***`, as Go's HTTP client does."""
    found = _PASSWORD.match(url) if "@" in url else None
    return url if found is None else f"{found[1]}***@{url[found.end() :]}"
