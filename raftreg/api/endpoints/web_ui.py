"""GET /ui/: serves the web UI's static files from `raftreg/ui`."""

import re
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from urllib.parse import quote

from raftreg.api.context import ApiContext
from raftreg.http.message import Request, Response, decode_percent

HOME = "/ui/"
VIEWS = frozenset(
    {"", "services", "service", "nodes", "node", "keys", "key", "locks", "cluster", "activity", "access"}
    | {"intentions", "instance", "changes", "rollout"}
)
_FOLDER = Path(__file__).resolve().parents[2] / "ui"
_FILE_NAME = re.compile(r"(\w+/)?\w+\.(css|html|js)", re.ASCII)  # prevents path traversal
_CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
}
_CSP = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_REDIRECT = f'<!doctype html><meta http-equiv="refresh" content="0; url={HOME}"><a href="{HOME}">raftreg</a>\n'.encode()


async def get_root(context: ApiContext, request: Request) -> Response:
    """GET / and GET /ui: send browsers to the web UI. `/` returns 200, because load balancers probe it."""
    if request.raw_path == "/":
        headers = {"Content-Type": _CONTENT_TYPES[".html"], "Content-Security-Policy": _CSP}
        return Response(200, headers, _REDIRECT)
    return _redirect(HOME)


async def get_page(context: ApiContext, request: Request) -> Response:
    """GET /ui/PATH: serve a static file, or index.html for any view. Links to Consul's UI are redirected."""
    name = request.rest
    if name in VIEWS:
        return _file("index.html", request)
    if _FILE_NAME.fullmatch(name) and (_FOLDER / name).is_file():
        return _file(name, request)
    if name.endswith((".js", ".css")) and "/kv/" not in name:
        return Response(404)
    return _redirect(view_of(request.raw_path.removeprefix(HOME), context.datacenter))


def view_of(path: str, local: str = "dc1") -> str:
    """Map a path of Consul's UI, such as `dc1/kv/a/b/edit`, to the URL of the matching view."""
    parts = [decode_percent(part) for part in path.split("/")]
    if parts[0][:1] in ("_", "~"):  # a namespace or a partition comes before the datacenter
        del parts[0]
    url = _view_url("".join(parts[1:2]), parts[2:])
    datacenter = "".join(parts[:1])
    if datacenter in ("", local):
        return url
    return f"{url}{'&' if '?' in url else '?'}dc={_quoted(datacenter)}"


def _view_url(kind: str, names: list[str]) -> str:
    if kind == "kv":
        if names[-1:] == ["edit"]:
            return f"{HOME}key?name={_quoted('/'.join(names[:-1]))}"
        under = "/".join(names[:-1])  # what follows is "create" or nothing
        return f"{HOME}keys" + (f"?under={_quoted(under + '/')}" if under else "")
    if kind == "services" and names[1:2] == ["instances"] and len(names) >= 4:
        return f"{HOME}instance?service={_quoted(names[0])}&node={_quoted(names[2])}&id={_quoted(names[3])}"
    if kind in ("services", "nodes") and any(names[:1]):
        return f"{HOME}{kind[:-1]}?name={_quoted(names[0])}"
    if kind == "acls":
        tab = names[0] if names[:1] in (["policies"], ["roles"]) else "tokens"
        selected = "".join(names[1:2]) if names[:1] == [tab] else ""
        return f"{HOME}access?tab={tab}" + (f"&id={_quoted(selected)}" if selected else "")
    return HOME + {"services": "services", "nodes": "nodes", "overview": "cluster"}.get(kind, "")


def _quoted(name: str) -> str:
    return quote(name, safe="/", errors="surrogateescape")


def _redirect(address: str) -> Response:
    return Response(302, {"Location": address, "Cache-Control": "no-cache"})


def _file(name: str, request: Request) -> Response:
    path = _FOLDER / name
    body, tag = _read(path, path.stat().st_mtime_ns)
    headers = {
        "Content-Type": _CONTENT_TYPES[path.suffix],
        "Content-Security-Policy": _CSP,
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
        "Cache-Control": "no-cache",  # revalidate with the ETag
        "ETag": tag,
    }
    if tag in request.headers.get("If-None-Match", ""):
        return Response(304, headers)
    return Response(200, headers, body)


@lru_cache(maxsize=100)
def _read(path: Path, changed_ns: int) -> tuple[bytes, str]:
    """Return a file and its ETag. `changed_ns` is part of the cache key, so edits need no restart."""
    body = path.read_bytes()
    return body, f'"{sha256(body).hexdigest()[:20]}"'
