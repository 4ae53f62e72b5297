"""Writes generated text into the docs, between `<!-- bench: NAME -->` and `<!-- /bench -->`."""

import re
from collections.abc import Mapping
from pathlib import Path

import raftreg
from raftreg.bench import machine

PERFORMANCE = "docs/performance.md"
PRODUCTS = {"raftreg": "raftreg", "consul": "Consul", "etcd": "etcd"}


def _find(page: Path, name: str) -> re.Match[str]:
    found = re.search(rf"(?s)<!-- bench: {name} -->\n(.*?)<!-- /bench -->", page.read_text("utf-8"))
    if found is None:
        raise LookupError(f"{page} has no comment `<!-- bench: {name} -->`")
    return found


def read_block(page: Path, name: str) -> str:
    return _find(page, name)[1].strip()


def write_block(page: Path, name: str, text: str) -> None:
    found = _find(page, name)
    page.write_text(f"{found.string[: found.start(1)]}\n{text}\n\n{found.string[found.end(1) :]}", "utf-8")


def caption(method: str, steal: str, peer_versions: Mapping[str, str] | None = None) -> str:
    """Say where a table comes from. Each table has its own caption, since each can be measured on its own."""
    versions = {"raftreg": raftreg.__version__, **(peer_versions or {})}
    products = ", ".join(f"{PRODUCTS[name]} {version}" for name, version in versions.items())
    host = machine.describe()
    return f"*{products}; {method}; {host['cpu']}, {host['memory']}; Python {host['python']}; steal time {steal}.*"
