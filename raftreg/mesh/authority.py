"""The life cycle of the CA: enabling the mesh, rotating the root, and retiring old roots."""

import logging
import math
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftreg.clock import Clock
from raftreg.errors import Refused
from raftreg.mesh.names import DISABLED
from raftreg.registry import Registry
from raftreg.state import Topic
from raftreg.state.features.mesh_ca import CaRoot, MeshCa, MeshCaSet
from raftreg.structs import FrozenStruct

log = logging.getLogger(__name__)

DAY_S: Final = 86_400
LEAF_TTL_S = DAY_S
LEAF_TTL_S_MIN = 30
LEAF_TTL_S_MAX = 30 * DAY_S
BACKDATE_S: Final = 300  # certificates are valid this much earlier, for hosts with slow clocks
ROTATION_GAP_S: Final = 300
ROOTS_MAX: Final = 16
_ROOT_TTL_S: Final = 3653 * DAY_S
_ROTATE_BEFORE_S: Final = 365 * DAY_S
# A node whose clock is ahead, or that has not applied a rotation yet, may still start a period with the old root.
_RETIRE_MARGIN_S: Final = 5
_FIRST_SERIAL: Final = 1  # The first root is unique by its trust domain.
_SERIAL_BYTES: Final = 6  # `SerialNumber` is a JSON number, of which many parsers keep only 53 bits.
_POLL_S: Final = 2.0


class CaChange(FrozenStruct, frozen=True):
    """What an operator requests. A root with a new key is added if `key_pem` is new, or with `rotate`."""

    leaf_ttl_s: int | None = None
    leaf_ttl_text: str = ""
    key_pem: str = ""
    rotate: bool = False
    revoke: bool = False  # drop all old roots
    cross_sign: bool = True


def enabled(ca: MeshCa | None) -> MeshCa:
    """Return the CA, such as `registry.state.mesh_ca.record`. Raises Refused (500) until the mesh is enabled."""
    if ca is None:
        raise Refused(500, DISABLED)
    return ca


def roots_pem(ca: MeshCa) -> str:
    """Return the roots that a peer has to trust."""
    return "".join(root.pem for root in ca.roots)


def changed_ca(ca: MeshCa | None, change: CaChange, clock: Clock, now_s: int) -> MeshCa:
    """Return the CA after the change, which is `ca` itself if nothing changes. Raises Refused (409)."""
    if ca is None:
        ca = MeshCa(f"{clock.uuid()}.consul", change.leaf_ttl_s or LEAF_TTL_S, (), "", now_s)
        return _with_new_root(replace(ca, leaf_ttl_text=change.leaf_ttl_text or "24h"), change, clock)
    is_rotation = change.rotate or change.key_pem not in ("", ca.key_pem)
    ttl_s = change.leaf_ttl_s or ca.leaf_ttl_s
    text = change.leaf_ttl_text or ca.leaf_ttl_text
    if not is_rotation and (ttl_s, text) == (ca.leaf_ttl_s, ca.leaf_ttl_text):
        return ca
    if is_rotation and not change.revoke:
        _check_rotation(ca, now_s)
    active = ca.roots[0]
    active = replace(active, leaves_expire_s=max(active.leaves_expire_s, now_s + ca.leaf_ttl_s))
    ca = replace(ca, leaf_ttl_s=ttl_s, leaf_ttl_text=text, roots=(active, *ca.roots[1:]), changed_s=now_s)
    return _with_new_root(ca, change, clock) if is_rotation else ca


def _check_rotation(ca: MeshCa, now_s: int) -> None:
    from raftreg.mesh.certificates import describe_root

    active = ca.roots[0]
    age_s = now_s - active.created_s
    # A root from the future was created with a wrong clock.
    if describe_root(active.pem).serial != _FIRST_SERIAL and abs(age_s) < ROTATION_GAP_S:
        raise Refused(
            409,
            "The root was rotated less than five minutes ago, and a service that misses two rotations "
            f"rejects new certificates. Try again in {ROTATION_GAP_S - age_s} s.",
        )
    if len(ca.roots) >= ROOTS_MAX:
        raise Refused(
            409,
            f"{ROOTS_MAX} roots still have valid leaves. Wait until the oldest is retired, "
            "or run `raftreg mesh rotate --revoke`.",
        )


def _with_new_root(ca: MeshCa, change: CaChange, clock: Clock) -> MeshCa:
    from raftreg.mesh.certificates import new_key, root_certificate, signer
    from raftreg.tls.derived_ca import SEED_BYTES

    key_pem = change.key_pem or new_key(clock.token(SEED_BYTES))
    now_s = ca.changed_s
    # A counter would repeat after a restore, and the root's name with it (RFC 5280, section 4.1.2.2).
    serial = _FIRST_SERIAL + 1 + int.from_bytes(clock.token(_SERIAL_BYTES)) if ca.roots else _FIRST_SERIAL
    arguments = (key_pem, ca.trust_domain, serial, (now_s - BACKDATE_S, now_s + _ROOT_TTL_S))
    cross_signed = ""
    if ca.roots and change.cross_sign:
        cross_signed = root_certificate(*arguments, signer(ca.roots[0].pem, ca.key_pem))
    root = CaRoot(root_certificate(*arguments), cross_signed, now_s)
    return replace(ca, roots=(root, *(() if change.revoke else ca.roots)), key_pem=key_pem)


def retirement_s(root: CaRoot) -> int:
    """Return when a root that is no longer active is dropped."""
    return root.leaves_expire_s + _RETIRE_MARGIN_S


class RootDuty:
    """On the leader, drops old roots whose leaves have expired, and rotates a root in its last year."""

    name = "mesh roots"

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    def on_topics(self, topics: Sequence[Topic]) -> None:
        pass

    async def step(self) -> float:
        registry = self._registry
        clock = self._registry.clock
        ca = registry.state.mesh_ca.record
        if ca is None or not registry.is_leader() or not clock.is_confirmed:
            return _POLL_S
        from raftreg.mesh.certificates import describe_root

        now_s = math.floor(clock.wall())
        (active, *old_roots) = ca.roots
        roots = (active, *(root for root in old_roots if retirement_s(root) > now_s))
        if roots != ca.roots:
            updated = replace(ca, roots=roots)
            message = "dropped an old root of the mesh: its leaves have expired"
        elif describe_root(active.pem).not_after_s - now_s < _ROTATE_BEFORE_S:
            updated = changed_ca(ca, CaChange(rotate=True), clock, now_s)
            message = "rotated the root of the mesh, which had less than a year left"
        else:
            return _POLL_S
        if (await registry.write(MeshCaSet(updated, ca.modify_index), as_leader=True)).value:
            log.info(message)
        return _POLL_S
