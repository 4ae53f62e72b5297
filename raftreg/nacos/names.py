"""Maps Nacos's namespaces, groups and names to service names and keys."""

from typing import Final, NamedTuple

from raftreg.errors import Refused

PUBLIC: Final = "public"
DEFAULT_GROUP: Final = "DEFAULT_GROUP"
SEPARATOR: Final = "--"  # DNS would read a dot as a tag
_LENGTH_MAX: Final = 1024
_FIRST_FLAGS: Final = 0x6E61_0000  # "na", so that the flags of other programs are not taken for a type
# The type of a configuration by the flags of its key. Flags are stored, so append only.
CONFIG_TYPES: Final = dict(
    enumerate(("text", "json", "xml", "yaml", "html", "properties", "toml"), _FIRST_FLAGS)
)
TYPE_FLAGS: Final = {name: flags for flags, name in CONFIG_TYPES.items()} | {"yml": _FIRST_FLAGS + 3}


class NacosName(NamedTuple):
    """A service as Nacos clients name it."""

    namespace: str
    group: str
    name: str

    @classmethod
    def of(cls, namespace: str | None, group: str | None, name: str | None) -> "NacosName":
        """Apply the defaults. Raises Refused (400) unless the name in the catalog would lead back to this service."""
        found = cls(
            checked("namespace", namespace or PUBLIC),
            checked("group", group or DEFAULT_GROUP, forbidden="@@"),
            checked("service name", name, forbidden="@@"),
        )
        for what, part in (("namespace", found.namespace), ("group", found.group)):
            if SEPARATOR in part + "-":
                raise Refused(
                    400, f'the {what} "{part}" is ambiguous: it must not contain "--" or end with "-"'
                )
        if cls.parse(found.in_catalog) != found:
            raise Refused(400, f'the service name "{name}" is ambiguous: it reads as NAMESPACE--GROUP--NAME')
        return found

    @classmethod
    def parse(cls, in_catalog: str) -> "NacosName":
        parts = in_catalog.split(SEPARATOR, 2)
        return cls(*parts) if len(parts) == 3 and all(parts) else cls(PUBLIC, DEFAULT_GROUP, in_catalog)

    @property
    def in_catalog(self) -> str:
        return self.name if self[:2] == (PUBLIC, DEFAULT_GROUP) else SEPARATOR.join(self)


def config_key(namespace: str | None, group: str | None, data_id: str | None) -> str:
    """Return the key of a configuration. Raises Refused (400)."""
    parts = {"namespace": namespace or PUBLIC, "group": group or DEFAULT_GROUP, "data ID": data_id}
    return "/".join(["nacos", *(checked(what, part, forbidden="/") for what, part in parts.items())])


def checked(what: str, text: str | None, *, forbidden: str = "") -> str:
    """Return the text. Raises Refused (400) if it is empty, too long or has forbidden characters."""
    if not text or len(text) > _LENGTH_MAX or not text.isprintable():
        raise Refused(400, f"the {what} must have 1 to {_LENGTH_MAX} printable characters")
    if forbidden and forbidden in text:
        raise Refused(400, f'the {what} "{text}" is ambiguous: it must not contain "{forbidden}"')
    return text
