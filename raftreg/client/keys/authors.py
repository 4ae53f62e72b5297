"""The headers that record who changed a key and why. The command line uses them too, so this imports no aiohttp."""

from urllib.parse import quote


def author_headers(who: str | None, why: str | None) -> dict[str, str]:
    """Return the headers for a write. Only keys with a rule store them, and a token's description overrides `who`."""
    given = {"X-Raftreg-Who": who, "X-Raftreg-Why": why}
    return {name: quote(text, safe="", errors="replace") for name, text in given.items() if text}
