"""Checks messages against the validation rules (protoc-gen-validate) that Envoy's proto files declare."""

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import Message
from validate import validate_pb2

_DURATION_S_MAX = 9_223_372_035  # Envoy checks this for every duration.


def violations(message, path=""):
    """Yield what Envoy would reject in a message. An unknown kind of rule raises KeyError."""
    described = message.DESCRIPTOR
    if described.full_name == "google.protobuf.Any":
        inner = descriptor_pool.Default().FindMessageTypeByName(message.TypeName())
        yield from violations(message_factory.GetMessageClass(inner).FromString(message.value), path)
        return
    if described.full_name == "google.protobuf.Duration" and not 0 <= _number(message) <= _DURATION_S_MAX:
        yield f"{path}: duration out of range"
    for choice in described.oneofs:
        if choice.GetOptions().Extensions[validate_pb2.required] and not message.WhichOneof(choice.name):
            yield f"{path}.{choice.name}: required"
    for field in described.fields:
        where, value = f"{path}.{field.name}", getattr(message, field.name)
        rules = field.GetOptions().Extensions[validate_pb2.rules]
        if field.has_presence and not message.HasField(field.name):
            is_required = rules.message.required or rules.duration.required or rules.any.required
            if is_required and field.containing_oneof is None:
                yield f"{where}: required"
            continue
        yield from _broken(rules, value, where)
        if field.message_type is not None:
            elements = (
                [value] if isinstance(value, Message) else getattr(value, "values", lambda v=value: v)()
            )
            for element in elements:
                yield from violations(element, where) if isinstance(element, Message) else ()


def _number(value):
    if not isinstance(value, Message):
        return value
    return value.seconds + value.nanos / 1e9 if hasattr(value, "nanos") else value.value


_RULES = {
    "gt": lambda value, limit: _number(value) > _number(limit),
    "gte": lambda value, limit: _number(value) >= _number(limit),
    "lt": lambda value, limit: _number(value) < _number(limit),
    "lte": lambda value, limit: _number(value) <= _number(limit),
    "const": lambda value, wanted: value == wanted,
    "in": lambda value, allowed: value in allowed,
    "not_in": lambda value, banned: value not in banned,
    "min_len": lambda value, limit: len(value) >= limit,
    "max_len": lambda value, limit: len(value) <= limit,
    "min_bytes": lambda value, limit: len(value.encode()) >= limit,
    "max_bytes": lambda value, limit: len(value.encode()) <= limit,
    "min_items": lambda value, limit: len(value) >= limit,
    "max_items": lambda value, limit: len(value) <= limit,
    "unique": lambda value, _: len(set(value)) == len(value),
    "well_known_regex": lambda value, _: not set(value) & set("\0\r\n"),
    "items": lambda values, rules: not any(any(_broken(rules, value, "")) for value in values),
    # Options of other rules, and what encoding guarantees.
    **dict.fromkeys(("strict", "ignore_empty", "required", "defined_only"), lambda *_: True),
}


def _broken(rules, value, where):
    kind = rules.WhichOneof("type")
    if kind is None or (getattr(getattr(rules, kind), "ignore_empty", False) and not value):
        return
    for rule, argument in getattr(rules, kind).ListFields():
        if not _RULES[rule.name](value, argument):
            yield f"{where}: {rule.name} {argument}, but is {value!r}"
