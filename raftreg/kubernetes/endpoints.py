"""Which addresses can be endpoints of a Kubernetes Service. The sync and `export kubernetes` share these rules."""

import ipaddress
from functools import lru_cache
from typing import Final

ENDPOINTS_MAX: Final = 1000  # in one EndpointSlice


def endpoint_problem(address: str, port: int | None) -> str:
    """Return why this address and port cannot be a Kubernetes endpoint, or "" if they can."""
    if not port:
        return _address_problem(address) or "it has no port"
    return _address_problem(address) or ("" if 0 < port < 65536 else f"{port} is not a valid port")


def family_of(address: str) -> str:
    """Return the `addressType` of a canonical IP address."""
    return "IPv6" if ":" in address else "IPv4"


@lru_cache(maxsize=50_000)
def _address_problem(address: str) -> str:
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return (
            f"{address} is a host name, but Kubernetes needs an IP address"
            if address
            else "it has no address"
        )
    is_local = ip.is_loopback or ip.is_link_local or ip.is_multicast or ip.is_unspecified or "%" in address
    return f"pods cannot reach {address}" if is_local else ""
