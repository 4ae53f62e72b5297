"""The certificates of services, and the rules for handing out their private keys.

Time is divided into periods of a third of a leaf's lifetime, which start at a different time for each service. A leaf
follows from the CA, the service and the period, so every node computes the same one.

Code that sends a private key must check `is_private_channel`, and get the leaf from `authorized_leaf`.
"""

import hashlib
from functools import lru_cache
from typing import Final

from raftreg.formats.addresses import Address
from raftreg.mesh.authority import BACKDATE_S, enabled
from raftreg.mesh.names import check_name, dns_name, spiffe_id
from raftreg.registry import ReadOptions, Registry
from raftreg.runtime.event_loop import wait_for_slot
from raftreg.state.features.mesh_ca import MeshCa, MeshCaGet
from raftreg.structs import FrozenStruct

CACHED_MAX: Final = 4096  # leaves of about 2 KB each
_SIGNATURES_PER_ITERATION: Final = 4
PLAIN_TEXT: Final = (
    "A private key is not sent over plain HTTP to another machine. Connect to the node's HTTPS port "
    "(the setting https), or to a node on this machine."
)


class Leaf(FrozenStruct, frozen=True):
    """A service's certificate. Times are Unix seconds, by `registry.clock`."""

    service: str
    uri: str
    serial: str
    cert_pem: str  # followed by the cross-signed root, if there is one
    key_pem: str
    valid_after_s: int
    valid_before_s: int
    next_change_s: int  # when the next leaf replaces it, unless the CA changes before
    index: int  # rises with each period, and with each change of the CA
    ca_index: int

    def __repr__(self) -> str:
        """Omit the key, so that it reaches no log file."""
        return f"Leaf({self.uri!r}, index={self.index})"


def leaf_at(ca: MeshCa, datacenter: str, service: str, now_s: float) -> Leaf:
    """Return the leaf for a valid name, without authorization. It takes 1 ms unless it is cached."""
    period_s = ca.leaf_ttl_s // 3
    offset_s = int.from_bytes(hashlib.sha256(service.encode()).digest()[:8]) % period_s
    start_s = int(now_s) - (int(now_s) - offset_s) % period_s
    # A longer lifetime moves the start of the period back, but the index must still rise. A change that a wrong clock
    # dated in the future is ignored, since it would freeze the index.
    since_s = max(start_s, ca.changed_s) if ca.changed_s < now_s + BACKDATE_S else start_s
    return _issue(ca, datacenter, service, start_s, since_s + ca.modify_index)


@lru_cache(CACHED_MAX)
def _issue(ca: MeshCa, datacenter: str, service: str, start_s: int, index: int) -> Leaf:
    from raftreg.mesh.certificates import leaf_certificate, signer

    root = ca.roots[0]
    uri = spiffe_id(ca.trust_domain, datacenter, service)
    issuer = signer(root.pem, ca.key_pem)
    validity = (start_s - BACKDATE_S, start_s + ca.leaf_ttl_s)
    cert_pem, key_pem, serial = leaf_certificate(issuer, uri, dns_name(service), validity)
    chain = cert_pem + root.cross_signed_pem
    next_change_s = start_s + ca.leaf_ttl_s // 3
    return Leaf(service, uri, serial, chain, key_pem, *validity, next_change_s, index, ca.modify_index)


def is_private_channel(is_tls: bool, peer: str | None, own: str | None) -> bool:
    """Return whether a connection between these IP addresses is encrypted, or stays on this machine."""
    return is_tls or (peer is not None and (peer == own or Address(peer, 0).is_loopback))


async def authorized_leaf(registry: Registry, service: str, options: ReadOptions | None = None) -> Leaf:
    """Return the current leaf, if the token of `registry` may write the service according to the leader.

    Raises NoLeader, Denied, or Refused for an invalid name (400), a deleted token (403) or a disabled mesh (500).
    `options` must not allow a stale read.
    """
    enabled((await registry.read(MeshCaGet(), options or ReadOptions())).value)
    registry.require("service", "write", check_name(service))
    await wait_for_slot(_SIGNATURES_PER_ITERATION)
    # The queue may have been long.
    registry.require("service", "write", service)
    ca = enabled(registry.state.mesh_ca.record)
    return leaf_at(ca, registry.datacenter, service, registry.clock.confirmed_wall())


async def wait_for_change(registry: Registry, leaf: Leaf, wait_s: float) -> None:
    """Wait at most `wait_s` until the leaf may be outdated, or the token of `registry` changes."""
    wait_s = min(wait_s, leaf.next_change_s - registry.clock.wall())
    await registry.read(MeshCaGet(), ReadOptions(index=leaf.ca_index, wait_s=max(wait_s, 0.0)))
