"""A catalog instance as Eureka clients see it, and its encodings as JSON and XML."""

from collections.abc import Iterable
from html import escape
from typing import Final

from raftreg.eureka.registration import LEASE_CHECK, OWN_DATA_CENTER, STATUS_CHECK, Fields, stored_fields
from raftreg.eureka.statuses import EurekaStatus
from raftreg.formats.json_text import json_bytes
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.model import Check, Service
from raftreg.model.instances import ZERO_WEIGHT, is_machine_maintenance
from raftreg.state.index_times import Times

_NOT_XML: Final = lazy_pattern("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ud800-\udfff\ufffe\uffff]")
_XML_NAME: Final = lazy_pattern(r"[^\W\d][\w.-]*")


def app_name(name: str) -> str:
    """Return the application of a service name, or of a name in a path."""
    return name.lower().upper()


class Listing:
    """One version of an instance. It is encoded at most once per format.

    `node` is the node that a token must be able to read to see it. That is "" for the instance of a Eureka client,
    which reveals nothing about its node.
    """

    __slots__ = ("_address", "_json", "_lease", "_override", "_xml", "app", "id", "node", "service", "status")

    def __init__(
        self,
        service: Service,
        checks: Iterable[Check],
        node_address: str,
        eureka_id: str = "",
        times: Times | None = None,
    ) -> None:
        """`eureka_id` is for a deleted instance of a Eureka client, whose stored fields are no longer known."""
        stored = stored_fields(service)
        self.service = service
        self.app = app_name(service.name)
        self.id: str = stored["instanceId"] if stored else eureka_id or f"{service.node}:{service.id}"
        self.node = "" if stored or eureka_id else service.node
        self._address = service.address or node_address
        self._json = self._xml = b""
        checks = tuple(checks)
        own = EurekaStatus.of(stored["status"] if stored else "UP", checks)
        critical = [check.id for check in checks if check.status == "critical"]
        is_drained = any(is_machine_maintenance(one) or one.startswith(ZERO_WEIGHT) for one in critical)
        if is_drained and own.override in (None, "UP"):
            own = EurekaStatus(own.base, "OUT_OF_SERVICE")
        is_failing = any(own.base == "UP" or not one.startswith(STATUS_CHECK) for one in critical)
        self._override = own.override
        self.status = "DOWN" if is_failing and own.override in (None, "UP") else own.effective
        # Earlier releases stored the timestamps that the client had sent, and those take precedence.
        self._lease = _lease_times(service, checks, times) | stored["leaseInfo"] if stored and times else None

    def has_vip(self, field: str, vip: str) -> bool:
        """Return whether `vipAddress` or `secureVipAddress`, which are comma-separated lists, contain `vip`.

        The VIP of another protocol's instance is its name in any case.
        """
        stored = stored_fields(self.service)
        return vip in stored.get(field, "").split(",") if stored else app_name(vip) == self.app

    def json(self, action: str) -> bytes:
        if not self._json:
            self._json = json_bytes(self._fields("overriddenStatus"))[:-1]
        return b'%b,"actionType":"%b"}' % (self._json, action.encode())

    def xml(self, action: str) -> bytes:
        if not self._xml:
            self._xml = "".join(map(_element, self._fields("overriddenstatus").items())).encode()
        return b"<instance>%b<actionType>%b</actionType></instance>" % (self._xml, action.encode())

    def _fields(self, override_field: str) -> Fields:
        return {
            **(stored_fields(self.service) or self._derived_fields()),
            **({"leaseInfo": self._lease} if self._lease else {}),
            "app": self.app,
            "ipAddr": self._address,
            "status": self.status,
            override_field: self._override or "UNKNOWN",
            "metadata": dict(self.service.meta or {}),
        }

    def _derived_fields(self) -> Fields:
        """Return the fields of an instance that was registered by another protocol."""
        service = self.service
        address = self._address
        is_secure = (service.meta or {}).get("secure", "").lower() == "true"
        port = service.port if 0 <= service.port <= 65_535 else 0
        return {
            "instanceId": self.id,
            # Clients put the host name into URLs as it is.
            "hostName": f"[{address}]" if ":" in address and address[0] != "[" else address,
            "port": {"$": port, "@enabled": "false" if is_secure else "true"},
            "securePort": {"$": port if is_secure else 443, "@enabled": "true" if is_secure else "false"},
            "countryId": 1,
            "dataCenterInfo": OWN_DATA_CENTER,
            "vipAddress": service.name,
            "secureVipAddress": service.name,
        }


def _lease_times(service: Service, checks: Iterable[Check], times: Times) -> Fields:
    """Return the timestamps of a lease. Heartbeats are not written, so the last renewal is the last one that was."""
    registered = renewed = times.of(service.modify_index) or 0
    up = 0
    for check in checks:
        if check.status == "passing" and check.id.startswith(LEASE_CHECK):
            renewed = max(renewed, times.of(check.modify_index) or 0)
        elif check.status == "passing" and check.id.startswith(STATUS_CHECK):
            up = times.of(check.modify_index) or 0
    return {
        "registrationTimestamp": registered,
        "lastRenewalTimestamp": renewed,
        "evictionTimestamp": 0,
        "serviceUpTimestamp": up,
    }


def xml_text(value: object) -> str:
    """Escape a value, and drop control characters: a single one makes parsers reject the whole document."""
    return _NOT_XML.sub("", escape(str(value), quote=False))


def _element(field: tuple[str, object]) -> str:
    name, value = field
    if not isinstance(value, dict):
        return f"<{name}>{xml_text(value)}</{name}>"
    if name == "metadata":
        return (
            f"<metadata>{''.join(_element(pair) for pair in value.items() if _is_name(pair[0]))}</metadata>"
        )
    attributes = "".join(f' {key[1:]}="{text}"' for key, text in value.items() if key[0] == "@")
    content = value.get("$", "".join(_element(pair) for pair in value.items() if pair[0][0] not in "@$"))
    return f"<{name}{attributes}>{content}</{name}>"


def _is_name(key: str) -> bool:
    """Return whether a metadata key can be the name of an XML element."""
    if _XML_NAME.fullmatch(key) is None:
        return False
    if key.isascii():
        return True
    from xml.parsers import expat  # XML allows only some of Unicode's letters.

    try:
        expat.ParserCreate().Parse(f"<{key}/>", True)
    except expat.ExpatError:
        return False
    return True
