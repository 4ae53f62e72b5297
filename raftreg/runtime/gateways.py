"""Finds this machine's default gateways. This needs Linux's /proc."""

import sys
from functools import cache
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

_ROUTES: Final = Path("/proc/net/route")
_ANY: Final = "00000000"


@cache
def default_gateways() -> frozenset[str]:
    """Return their IPv4 addresses. In a container, requests to a port published on loopback come from there."""
    try:
        _titles, *routes = _ROUTES.read_text("ascii", "replace").splitlines()
    except (OSError, ValueError):
        return frozenset()
    gateways = set()
    for route in routes:
        _interface, destination, gateway, *_ = route.split()
        if destination == _ANY and gateway != _ANY:
            gateways.add(str(IPv4Address(int(gateway, 16).to_bytes(4, sys.byteorder))))
    return frozenset(gateways)
