"""The selectors of filter expressions, for each kind of row: the fields of the types in Go's `consul/api`.

Services and checks have the fields of their shapes in requests. Free-form maps such as `Proxy.Config` have no
selectors, as in Consul.
"""

from raftreg.api.filter import BOOL, INT, STRING, Kind, ListField, MapField, Struct
from raftreg.api.schema import catalog
from raftreg.api.schema.decode import ANY, ListOf, MapOf, Object, Shape

_WITHOUT_SELECTOR = frozenset(
    {"AI", "CentrallyConfigured", "ContentHash", "LocalServicePorts", "Ports"}
    | {"AliasNode", "AliasService", "DockerContainerID", "OutputMaxSize", "ScriptArgs", "Shell", "TTL"}
)


def _kind(shape: Shape) -> Kind:
    if isinstance(shape, Object):
        return Struct(_fields(shape))
    if isinstance(shape, ListOf):
        return ListField(_kind(shape.element))
    if isinstance(shape, MapOf):
        return MapField(_kind(shape.value))
    return {"int": INT, "bool": BOOL}.get(shape.kind, STRING)


def _fields(shape: Object) -> dict[str, Kind]:
    return {
        name: _kind(field)
        for name, field in shape.fields.items()
        if name not in _WITHOUT_SELECTOR and (field.value if isinstance(field, MapOf) else field) is not ANY
    }


_TEXT_MAP = MapField(STRING)
_COMMON: dict[str, Kind] = {"Namespace": STRING, "Partition": STRING, "CreateIndex": INT, "ModifyIndex": INT}
_NODE_FIELDS: dict[str, Kind] = {
    **dict.fromkeys(("ID", "Node", "Address", "Datacenter", "PeerName"), STRING),
    "TaggedAddresses": _TEXT_MAP,
    **_COMMON,
}

NODE = Struct({**_NODE_FIELDS, "Meta": _TEXT_MAP, "Locality": _kind(catalog.LOCALITY)})
SERVICE = Struct(_fields(catalog.NODE_SERVICE))
CHECK = Struct(_fields(catalog.HEALTH_CHECK))
FLAT_SERVICE = Struct(
    {
        **_NODE_FIELDS,
        "NodeMeta": _TEXT_MAP,
        **{
            f"Service{name}": kind
            for name, kind in SERVICE.fields.items()
            if name not in ("Service", *_COMMON)
        },
        "ServiceName": STRING,
        "Checks": ListField(CHECK),
    }
)
HEALTH = Struct({"Node": NODE, "Service": SERVICE, "Checks": ListField(CHECK)})
MEMBER = Struct(
    {
        **dict.fromkeys(("Name", "Addr"), STRING),
        **dict.fromkeys(("Port", "Status", "ProtocolMin", "ProtocolMax", "ProtocolCur"), INT),
        **dict.fromkeys(("DelegateMin", "DelegateMax", "DelegateCur"), INT),
        "Tags": _TEXT_MAP,
    }
)
