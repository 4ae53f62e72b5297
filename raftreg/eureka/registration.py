"""Parses the body of a registration, and maps it to a catalog service and its checks."""

import re
from codecs import BOM_UTF8
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

from raftreg.errors import Refused
from raftreg.formats.json_text import Number, parse_json
from raftreg.model import PROTOCOL, SERVER_SERVICE, Check, Probe, Service
from raftreg.model.instances import SERVICE_MAINTENANCE, protocol_of
from raftreg.model.limits import check_length

if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

Fields = dict[str, Any]  # an instance, or a part of one, in Eureka's JSON form

EUREKA: Final = "Eureka"
STATUSES: Final = ("UP", "DOWN", "STARTING", "OUT_OF_SERVICE", "UNKNOWN")
LEASE_CHECK: Final = "eureka:lease:"
STATUS_CHECK: Final = "eureka:status:"
OVERRIDE_NOTE: Final = "Status set through Eureka: "
OWN_DATA_CENTER: Final = {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"}
_AMAZON: Final = {"@class": "com.netflix.appinfo.AmazonInfo", "name": "Amazon"}
_DEREGISTER_AFTER_S: Final = 60.0
_INT_MAX = 2**31 - 1
_LONG_MAX = 2**63 - 1
_PORT_MAX = 65_535
_METADATA_PAIRS_MAX = 512
_METADATA_SIZE_MAX = 64 * 1024
_VIPS_MAX: Final = 256
_TEXTS: Final = (
    *("appGroupName", "sid", "asgName", "vipAddress", "secureVipAddress"),
    *("homePageUrl", "statusPageUrl", "healthCheckUrl", "secureHealthCheckUrl"),
)


def service_id_of(app: str, instance_id: str) -> str:
    """Return the catalog ID. It includes the application, because some clients use the host name as every ID."""
    return f"{app.lower()}/{instance_id}"


def stored_fields(service: Service) -> Fields | None:
    """Return the fields that a Eureka client registered, or None if the service came by another protocol."""
    return cast("Fields", (service.extra or {})[EUREKA]) if protocol_of(service) == EUREKA else None


def parse_instance(body: bytes) -> Fields:
    """Return the unchecked instance in a JSON or XML body. Raises Refused (400)."""
    if body.removeprefix(BOM_UTF8).lstrip().startswith(b"<"):
        return _parse_xml(body)
    try:
        document = parse_json(body)
    except ValueError as error:
        raise Refused(400, f"the body is not valid JSON: {error}") from None
    instance = document.get("instance") if isinstance(document, dict) else None
    if not isinstance(instance, dict):
        raise Refused(400, 'the body must have the form {"instance": {...}}')
    return instance


def _parse_xml(body: bytes) -> Fields:
    from xml.etree.ElementTree import TreeBuilder  # deferred for faster startup
    from xml.parsers import expat

    def reject_dtd(*declaration: object) -> NoReturn:
        raise Refused(400, "XML with a DTD is not accepted: remove the DOCTYPE")

    # ElementTree's own parser would go on to expand the entities after the rejection.
    builder = TreeBuilder()
    parser = expat.ParserCreate()
    parser.StartDoctypeDeclHandler = reject_dtd
    parser.StartElementHandler = builder.start
    parser.EndElementHandler = builder.end
    parser.CharacterDataHandler = builder.data
    try:
        parser.Parse(body, True)
    except (expat.ExpatError, ValueError, LookupError) as error:
        raise Refused(400, f"the body is not valid XML: {error}") from None
    root = builder.close()
    instance = _from_xml(root, depth=3)
    if root.tag != "instance" or not isinstance(instance, dict):
        raise Refused(400, "the body must have the form <instance>...</instance>")
    if isinstance(center := instance.get("dataCenterInfo"), dict):
        center.setdefault("@class", OWN_DATA_CENTER["@class"])  # optional in Eureka's XML schema
    return instance


def _from_xml(element: "Element", depth: int) -> object:
    """Convert an element to the JSON form, in which attributes start with @ and the text beside them is `$`."""
    if len(element):
        return {child.tag: _from_xml(child, depth - 1) for child in element} if depth else {}
    if "enabled" in element.attrib:
        return {"$": element.text, "@enabled": element.attrib["enabled"]}
    return element.text or ""


def service_of(app: str, given: Fields) -> Service:
    """Return the service for a registration, without its node. Raises Refused (400) for a missing or invalid field."""
    for name in ("app", "hostName", "ipAddr"):
        if not _text(given, name):
            raise Refused(400, f"Missing {name}")
    if _text(given, "app").lower() != app.lower():
        raise Refused(400, "the app in the body differs from the one in the path")
    if "/" in app or app.lower() == SERVER_SERVICE:
        raise Refused(400, f'an application name cannot contain a slash or be "{SERVER_SERVICE}"')
    fields = _checked_fields(given)
    service_id = service_id_of(app, fields["instanceId"])
    check_length(service_id)
    if any(fields.get(name, "").count(",") >= _VIPS_MAX for name in ("vipAddress", "secureVipAddress")):
        raise Refused(400, f"vipAddress and secureVipAddress can each list at most {_VIPS_MAX} names")
    return Service(
        node="",
        id=service_id,
        name=app.lower(),
        address=_text(given, "ipAddr"),
        port=fields["securePort" if fields["securePort"]["@enabled"] == "true" else "port"]["$"],
        meta=checked_metadata(_object(given, "metadata")),
        extra={PROTOCOL: EUREKA, EUREKA: fields},
    )


def _checked_fields(given: Fields) -> Fields:
    """Return the fields that Java knows and that `Service` has no place for, with the types that Java expects."""
    lease = _object(given, "leaseInfo")
    center = _data_center(_object(given, "dataCenterInfo"))
    amazon_id = center.get("metadata", {}).get("instance-id")
    fields = {
        "instanceId": _text(given, "instanceId") or amazon_id or _text(given, "hostName"),
        "hostName": _text(given, "hostName"),
        "status": _status(given, "status") or "UP",
        "port": _port(given, "port", 7001, enabled=True),
        "securePort": _port(given, "securePort", 7002, enabled=False),
        "countryId": _number(given, "countryId", _INT_MAX, 1),
        "dataCenterInfo": center,
        "leaseInfo": {
            "renewalIntervalInSecs": _number(lease, "renewalIntervalInSecs", _INT_MAX) or 30,
            "durationInSecs": _number(lease, "durationInSecs", _INT_MAX) or 90,
        },
        "isCoordinatingDiscoveryServer": _flag(given, "isCoordinatingDiscoveryServer", default=False),
    }
    fields |= {name: _text(given, name) for name in _TEXTS if given.get(name) is not None}
    for name in ("lastUpdatedTimestamp", "lastDirtyTimestamp"):
        if timestamp := _number(given, name, _LONG_MAX):
            fields[name] = str(timestamp)
    return fields


def checked_metadata(given: Mapping[str, object]) -> dict[str, str]:
    """Return metadata with string values. Raises Refused if a value is nested, or if there is too much."""
    # Java serializers add the class of the map as a key.
    pairs = {key: _text(given, key) for key, value in given.items() if key != "@class" and value is not None}
    if len(pairs) > _METADATA_PAIRS_MAX or sum(map(len, (*pairs, *pairs.values()))) > _METADATA_SIZE_MAX:
        limits = f"{_METADATA_PAIRS_MAX} pairs, {_METADATA_SIZE_MAX} characters"
        raise Refused(413, f"Request too large: the metadata of an instance (limits: {limits})")
    return pairs


def dirty_timestamp(fields: Mapping[str, object]) -> int:
    """Return the time at which the client last changed the instance, or 0 if it did not say."""
    return _number(fields, "lastDirtyTimestamp", _LONG_MAX)


def registered_override(given: Fields) -> str | None:
    """Return the status override that a registration asks for, or None."""
    status = _status(given, "overriddenStatus") or _status(given, "overriddenstatus")
    return None if status in ("", "UNKNOWN") else status


def lease_check(service: Service, fields: Fields) -> Check:
    """Return the TTL check. Eureka waits for twice the duration, which clients rely on if they renew that rarely."""
    ttl = Probe("ttl", 2.0 * fields["leaseInfo"]["durationInSecs"], deregister_after_s=_DEREGISTER_AFTER_S)
    node = service.node
    owner = service.id
    return Check(
        node, LEASE_CHECK + owner, "Eureka lease", "passing", service_id=owner, type="ttl", probe=ttl
    )


def override_check(service: Service, status: str) -> Check:
    """Return the maintenance check that stands for a status override."""
    check_id = SERVICE_MAINTENANCE + service.id
    name = "Service Maintenance Mode"
    notes = OVERRIDE_NOTE + status
    return Check(service.node, check_id, name, notes=notes, service_id=service.id, type="maintenance")


def _text(given: Mapping[str, object], name: str) -> str:
    value = given.get(name)
    if isinstance(value, dict | list):
        raise Refused(400, f"{name} must be a string")
    if isinstance(value, bool):
        return "true" if value else "false"
    return "" if value is None else value.text if isinstance(value, Number) else str(value)


def _object(given: Fields, name: str) -> Fields:
    value = given.get(name)
    if isinstance(value, dict):
        return value
    if _text(given, name).strip():
        raise Refused(400, f"{name} must be an object")
    return {}


def _number(given: Mapping[str, object], name: str, limit: int, default: int = 0) -> int:
    """Accept a number or its digits. A negative one means not set, as in Eureka's clients."""
    text = _text(given, name).strip()
    if text and not (re.fullmatch("-?[0-9]{1,19}", text) and int(text) <= limit):
        raise Refused(400, f"{name} must be a whole number up to {limit}")
    return int(text) if text and text[0] != "-" else default


def _flag(given: Fields, name: str, *, default: bool) -> str:
    text = _text(given, name).strip().lower()
    return "true" if text == "true" or (default and not text) else "false"


def _status(given: Fields, name: str) -> str:
    text = _text(given, name).strip().upper()
    return text if not text or text in STATUSES else "UNKNOWN"


def _port(given: Fields, name: str, default: int, *, enabled: bool) -> Fields:
    value = given.get(name)
    port = value if isinstance(value, dict) else {"$": value}
    number = _number({name: port.get("$")}, name, _PORT_MAX, default)
    return {"$": number, "@enabled": _flag(port, "@enabled", default=enabled)}


def _data_center(given: Fields) -> Fields:
    """Return one of the forms that Java can load, whatever class the client named."""
    if not _text(given, "@class"):
        raise Refused(400, "Missing dataCenterInfo, or its @class")
    name = _text(given, "name")
    if name == "Amazon":
        return {**_AMAZON, "metadata": checked_metadata(_object(given, "metadata"))}
    return {**OWN_DATA_CENTER, "name": name if name == "Netflix" else "MyOwn"}
