"""Decodes and validates intentions, as single records and as `service-intentions` entries, and encodes them."""

import hashlib
from base64 import b64encode
from collections.abc import Mapping
from typing import Any, Final

from raftreg.api.filter import INT, STRING, MapField, Struct
from raftreg.api.schema import decode
from raftreg.api.schema.config_entry import Fields, ListShape, MapShape, ScalarShape
from raftreg.errors import Refused
from raftreg.formats.json_text import DecodeError, json_bytes
from raftreg.mesh.intentions import IntentionRule, precedence_of
from raftreg.mesh.names import WILDCARD, check_name
from raftreg.state.changes import fold
from raftreg.state.features.config_entries import AUDIT, ENFORCE, MODE, SOURCES_MAX

Json = dict[str, Any]
DESCRIPTION_MAX: Final = 512  # characters
META_MAX: Final = 2048  # characters of one source's keys and values
_META_PAIRS_MAX: Final = 64
_NO_TIME: Final = "0001-01-01T00:00:00Z"
# Fields that would not be enforced, by the end of their name.
_SCOPES: Final = {"NS": "namespaces", "Namespace": "namespaces", "Partition": "admin partitions"}
_UNSUPPORTED: Final = {
    **_SCOPES,
    "Peer": "cluster peering",
    "SamenessGroup": "sameness groups",
    "Permissions": "rules on paths, methods or headers",
    "JWT": "JWT requirements",
}

_TEXT = ScalarShape("text")
_ANY_MAP = ScalarShape("any map")
_SOURCE: Final = Fields(
    {
        **dict.fromkeys(("Name", "Action", "Type", "Description", "LegacyID"), _TEXT),
        **dict.fromkeys(("Namespace", "Partition", "Peer", "SamenessGroup"), _TEXT),
        "Permissions": ListShape(_ANY_MAP),
        "Precedence": ScalarShape("int"),
        "LegacyMeta": MapShape(_TEXT),
        **dict.fromkeys(("LegacyCreateTime", "LegacyUpdateTime"), _TEXT),
    }
)
ENTRY: Final = Fields(
    {"Sources": ListShape(_SOURCE), "JWT": ListShape(_ANY_MAP), "Meta": MapShape(_TEXT), MODE: _TEXT}
)

_TEXT_FIELDS: Final = (
    *("ID", "Description", "SourceName", "DestinationName", "SourceType", "Action", "DefaultAddr"),
    *("SourceNS", "DestinationNS", "SourcePartition", "DestinationPartition", "SourcePeer"),
    *("SourceSamenessGroup", "CreatedAt", "UpdatedAt", "Hash"),
)
_NUMBER_FIELDS: Final = ("DefaultPort", "Precedence", "CreateIndex", "ModifyIndex")
_RECORD: Final = decode.Object(
    "",
    {
        **dict.fromkeys(_TEXT_FIELDS, decode.STRING),
        **dict.fromkeys(_NUMBER_FIELDS, decode.INT),
        **dict.fromkeys(("Permissions", "JWT"), decode.ANY),
        "Meta": decode.STRING_MAP,
    },
    type_name="structs.Intention",
)
SELECTORS: Final = Struct(
    {**dict.fromkeys(_TEXT_FIELDS, STRING), **dict.fromkeys(_NUMBER_FIELDS, INT), "Meta": MapField(STRING)}
)


def _invalid(text: str) -> Refused:
    """Return the error with which Consul rejects an intention."""
    return Refused(500, f"1 error occurred:\n\t* {text}\n\n")


def reject_unsupported(fields: Mapping[str, object], path: str = "") -> None:
    for name, value in fields.items():
        end = name.removeprefix("Source").removeprefix("Destination")
        if end in _UNSUPPORTED and value and not (end in _SCOPES and value == "default"):
            raise Refused(
                400,
                f"Bad request: raftreg does not support {_UNSUPPORTED[end]}: remove the field {path}{name}",
            )


def _check_name(name: str, field: str) -> None:
    if not name:
        raise _invalid(f"{field} must be set")
    if WILDCARD in name and name != WILDCARD:
        raise _invalid(f"{field}: wildcard character '*' cannot be used with partial values")
    check_name(name, field, allow_wildcard=True)


def _stored_source(destination: str, given: Mapping[str, Any], path: str = "") -> Json:
    """Validate an element of `Sources`. Without `path`, errors name the fields of a single intention."""
    name = given.get("Name", "")
    action = given.get("Action")
    meta = given.get("LegacyMeta") or {}
    reject_unsupported(given, path)
    _check_name(name, f"{path or 'Source'}Name")
    if action not in ("allow", "deny"):
        raise _invalid(f"{path}Action must be set to 'allow' or 'deny'")
    if given.get("Type") not in (None, "", "consul"):
        raise _invalid(f"{path or 'Source'}Type must be set to 'consul'")
    if len(given.get("Description", "")) > DESCRIPTION_MAX:
        raise _invalid(f"{path}Description exceeds maximum length {DESCRIPTION_MAX}")
    if len(meta) > _META_PAIRS_MAX or sum(map(len, (*meta, *meta.values()))) > META_MAX:
        raise _invalid(
            f"{path and f'{path}Legacy'}Meta exceeds {_META_PAIRS_MAX} pairs or {META_MAX} characters"
        )
    source = {
        "Name": name,
        "Action": action,
        "Precedence": precedence_of(name, destination),
        "Type": "consul",
    }
    return source | {field: given[field] for field in ("Description", "LegacyMeta") if given.get(field)}


def stored_mode(destination: str, mode: object) -> Json:
    """Validate a mode, and return the fields that an entry has in it."""
    if mode == ENFORCE:
        return {}
    if mode != AUDIT:
        raise Refused(400, f'Invalid {MODE}. Use "{AUDIT}" or "{ENFORCE}".')
    if destination == WILDCARD:
        raise Refused(400, f"The destination '*' has no {MODE}. Set the mode of each service.")
    return {MODE: AUDIT}


def normalized_entry(name: str, body: Json) -> tuple[str, Json]:
    """Return the name and body of an entry as they are stored. As in Consul, IDs and times are dropped."""
    _check_name(name, "Name")
    reject_unsupported(body | {"JWT": any(body.get("JWT", ()))})
    given = body.get("Sources", ())
    mode = stored_mode(name, body.get(MODE) or ENFORCE)
    if not given and not mode:
        raise _invalid("At least one source is required")
    if len(given) > SOURCES_MAX:
        raise _invalid(f"Sources has {len(given)} elements, the limit is {SOURCES_MAX}")
    sources: dict[str, Json] = {}
    for number, fields in enumerate(given):
        source = _stored_source(name, fields, f"Sources[{number}].")
        if sources.setdefault(fold(source["Name"]), source) is not source:
            raise _invalid(f'Sources[{number}] defines "{source["Name"]}" more than once')
    ordered = sorted(sources.values(), key=lambda source: -source["Precedence"])
    return name, {"Sources": ordered, **mode, **({"Meta": body["Meta"]} if "Meta" in body else {})}


def decode_record(body: bytes) -> Json:
    try:
        return decode.decode(body, _RECORD)
    except DecodeError as error:
        raise Refused(500, f"Failed to decode request body: {error}") from None


def source_of(record: Json) -> Json:
    """Validate a single intention, and return it as an element of `Sources`."""
    reject_unsupported(record)
    _check_name(record.get("DestinationName", ""), "DestinationName")
    names = {"SourceName": "Name", "SourceType": "Type", "Meta": "LegacyMeta"}
    fields = {names.get(name, name): value for name, value in record.items()}
    return _stored_source(record["DestinationName"], fields)


def rule_json(rule: IntentionRule) -> Json:
    fields = rule.fields
    content = {
        "ID": rule.id,
        "Description": fields.get("Description", ""),
        "SourceNS": "default",
        "SourceName": rule.source,
        "DestinationNS": "default",
        "DestinationName": rule.destination,
        "SourceType": "consul",
        "Action": fields["Action"],
        "DefaultAddr": "",
        "DefaultPort": 0,
        "Meta": dict(fields.get("LegacyMeta", ())),
        "Precedence": rule.precedence,
    }
    return content | {
        "CreatedAt": fields.get("LegacyCreateTime", _NO_TIME),
        "UpdatedAt": fields.get("LegacyUpdateTime", _NO_TIME),
        "Hash": b64encode(hashlib.sha256(json_bytes(content)).digest()).decode(),
        "CreateIndex": rule.entry.create_index,
        "ModifyIndex": rule.entry.modify_index,
    }
