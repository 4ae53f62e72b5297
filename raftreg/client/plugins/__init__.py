"""Framework integrations. `grpc`, `httpx`, `httpx2`, `pydantic_settings` and `requests` need their libraries."""

from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING

from raftreg.client.plugins import aiohttp, starlette, wsgi
from raftreg.client.plugins.instance_ids import instance_id

if TYPE_CHECKING:
    from raftreg.client.plugins import grpc, httpx, pydantic_settings, requests
    from raftreg.client.plugins import httpx2 as httpx2

# Without `httpx2`, so that `import *` needs no more packages than in earlier releases.
__all__ = [
    "aiohttp",
    "grpc",
    "httpx",
    "instance_id",
    "pydantic_settings",
    "requests",
    "starlette",
    "wsgi",
]


def __getattr__(name: str) -> ModuleType:
    """Import a plugin that needs another package on first use."""
    if name not in (*__all__, "httpx2"):
        raise AttributeError(f"module {__name__} has no attribute {name}")
    return import_module(f"{__name__}.{name}")
