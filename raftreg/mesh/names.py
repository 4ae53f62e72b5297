"""Service names in the mesh, and their SPIFFE IDs."""

import re
from collections.abc import Mapping
from typing import Final

from raftreg.errors import Refused
from raftreg.model import SIDECAR_ENDING
from raftreg.structs import FrozenStruct

WILDCARD: Final = "*"
SERVICE_NAME_MAX: Final = 128
# Consul's error text, which its clients recognize.
DISABLED: Final = "Connect must be enabled in order to use this endpoint"
_DNS_LABEL: Final = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_NAME: Final = "[A-Za-z0-9_.-]+"
_SPIFFE_ID: Final = rf"spiffe://({_NAME})/ns/default/dc/({_NAME})/svc/({_NAME})"


class ServiceIdentityUri(FrozenStruct, frozen=True):
    """The parts of a service's SPIFFE ID."""

    trust_domain: str
    datacenter: str
    service: str


def is_valid_name(name: str) -> bool:
    # SPIFFE forbids the path segments "." and "..", which a URL parser would resolve.
    return len(name) <= SERVICE_NAME_MAX and name not in (".", "..") and re.fullmatch(_NAME, name) is not None


def check_name(name: str, field: str = "service name", *, allow_wildcard: bool = False) -> str:
    """Return `name`. Raises Refused (400) if no certificate can have it."""
    if is_valid_name(name) or (allow_wildcard and name == WILDCARD):
        return name
    allowed = f"1 to {SERVICE_NAME_MAX} letters, digits, '-', '_' and '.'"
    wildcard = ", or '*' alone" if allow_wildcard else ""
    raise Refused(400, f"Invalid {field} {name[: SERVICE_NAME_MAX + 1]!a}. Use {allowed}{wildcard}.")


def owner_of(name: str) -> str:
    """Return `web` for `web-sidecar-proxy`, whose certificate the service identity `web` can get too."""
    return name.lower().removesuffix(SIDECAR_ENDING)


def is_allowed(verdicts: Mapping[str, bool], caller: str) -> bool:
    """Decide a call. `verdicts` has the destination's effective intentions, by source in lower case."""
    if caller.lower() in verdicts:
        return verdicts[caller.lower()]
    return verdicts.get(WILDCARD, False) and verdicts.get(owner_of(caller), True)


def dns_name(service: str) -> str:
    """Return the host name in a service's certificate, or "". That of `consul` belongs to the nodes."""
    return f"{service}.service.consul" if service != "consul" and re.fullmatch(_DNS_LABEL, service) else ""


def spiffe_id(trust_domain: str, datacenter: str, service: str) -> str:
    return f"spiffe://{trust_domain}/ns/default/dc/{datacenter}/svc/{service}"


def parse_spiffe_id(uri: str) -> ServiceIdentityUri | None:
    """Return None unless `uri` is the ID of a service. The trust domain is returned in lower case."""
    found = re.fullmatch(_SPIFFE_ID, uri)
    if found is None or not is_valid_name(found[3]):
        return None
    return ServiceIdentityUri(found[1].lower(), found[2], found[3])
