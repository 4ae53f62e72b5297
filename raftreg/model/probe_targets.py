"""Tells the checks that any node can probe from those that mean something else on each machine."""

import re
from typing import Final

from raftreg.model import Check

# The option that holds the target, by kind of probe.
_TARGET_OPTIONS: Final = {"http": "HTTP", "tcp": "TCP", "udp": "UDP", "grpc": "GRPC", "h2ping": "H2PING"}
PROBED_KINDS: Final = frozenset({*_TARGET_OPTIONS, "script"})

# The replicated state depends on these patterns. `urllib` and `ipaddress` differ between Python versions.
_LOOPBACK: Final = r"localhost\.?|0\.0\.0\.0|\[?(?:(?:::ffff:)?127(?:\.[0-9]+){3}|[0:]{2,39}1?)\]?"
_SCHEME_AND_USER: Final = re.compile(r"^[a-z]+://(?:[^/?#]*@)?", re.IGNORECASE)
_LOOPBACK_ADDRESS: Final = re.compile(_LOOPBACK, re.IGNORECASE)
_LOOPBACK_TARGET: Final = re.compile(rf"(?:(?:{_LOOPBACK})(?::\w*)?|:\w+)(?:[/?#]|$)", re.IGNORECASE)


def is_loopback(address: str) -> bool:
    return _LOOPBACK_ADDRESS.fullmatch(address) is not None


def is_probed(check: Check) -> bool:
    return check.probe is not None and check.probe.kind in PROBED_KINDS


def is_local_check(check: Check) -> bool:
    """Return whether the check runs a script or probes localhost."""
    probe = check.probe
    if probe is None or probe.kind not in PROBED_KINDS:
        return False
    if probe.kind == "script":
        return True
    return _LOOPBACK_TARGET.match(target_of(check)) is not None


def target_of(check: Check) -> str:
    """Return the target of a network probe from its host on, or "" for other checks."""
    probe = check.probe
    if probe is None or probe.kind not in _TARGET_OPTIONS:
        return ""
    target = (probe.options or {}).get(_TARGET_OPTIONS[probe.kind], "")
    return _SCHEME_AND_USER.sub("", str(target))
