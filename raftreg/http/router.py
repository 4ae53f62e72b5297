"""Matches paths against a table of routes, with the rules of Go's ServeMux.

A path that ends in `{name...}` matches everything below it. A fixed part may follow (`{id...}/execute`). An exact path
wins, then the longest match.
"""

from collections.abc import Container, Iterable
from posixpath import normpath
from typing import Generic, Protocol, TypeVar


class Routable(Protocol):
    """A route of any protocol."""

    @property
    def path(self) -> str: ...

    @property
    def methods(self) -> Container[str]: ...


R = TypeVar("R", bound=Routable)


class Router(Generic[R]):
    """Finds the route of a path by a few dictionary lookups, independent of the number of routes."""

    def __init__(self, routes: Iterable[R]) -> None:
        self._exact: dict[str, R] = {}
        self._by_prefix: dict[str, R] = {}
        # Routes with a fixed suffix after the wildcard, by the prefix before it.
        self._suffix_routes: dict[str, list[tuple[str, R]]] = {}
        for route in routes:
            prefix, brace, rest = route.path.partition("{")
            end = rest.partition("}")[2]
            if end:
                self._suffix_routes.setdefault(prefix, []).append((end, route))
            else:
                (self._by_prefix if brace else self._exact)[prefix] = route
        self._prefix_max = max(map(len, self._by_prefix), default=0)

    def find(self, path: str) -> tuple[R, str] | None:
        """Return the route of a decoded path and the text that its wildcard matches, or None."""
        route = self._exact.get(path)
        if route is not None:
            return route, ""
        end = self._prefix_max
        while (end := path.rfind("/", 0, end)) >= 0:
            prefix = path[: end + 1]
            if (route := self._by_prefix.get(prefix)) is not None:
                rest = path[end + 1 :]
                return (prefix in self._suffix_routes and self._match_suffix(prefix, rest)) or (route, rest)
        return None

    def _match_suffix(self, prefix: str, rest: str) -> tuple[R, str] | None:
        """Return the route whose fixed suffix matches, or None. The wildcard may match the empty string."""
        for end, route in self._suffix_routes[prefix]:
            if rest.endswith(end) or rest == end[1:]:
                return route, rest.removesuffix(end[1:]).removesuffix("/")
        return None

    def find_id(self, path: str) -> tuple[R, str] | None:
        """Return the longest wildcard route with a GET handler that matches `path`, ignoring exact routes.

        This is needed because an ID may collide with a route, such as a service with the ID `register`.
        """
        end = path.rfind("/", 0, self._prefix_max)
        while end >= 0:
            route = self._by_prefix.get(path[: end + 1])
            if route is not None and "GET" in route.methods:
                return route, path[end + 1 :]
            end = path.rfind("/", 0, end)
        return None

    def redirect(self, path: str) -> str | None:
        """Return the path to redirect the client to, or None. `path` is as the client sent it, not decoded."""
        clean = clean_path(path)
        if clean not in self._exact and clean + "/" in self._by_prefix:
            return clean + "/"
        return clean if clean != path else None


def clean_path(path: str) -> str:
    """Return the path without `//`, `.` and `..`; a trailing slash stays."""
    if "//" not in path and "/." not in path and path[:1] == "/":
        return path
    clean = normpath("/" + path.lstrip("/"))
    return clean + "/" if path.endswith("/") and clean != "/" else clean
