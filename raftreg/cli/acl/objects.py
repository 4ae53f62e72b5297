"""The kinds of ACL objects, with their API operations."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

import click

from raftreg.cli.common.conditional_writes import put_if_unchanged
from raftreg.cli.common.transport import Client, CommandFailed
from raftreg.errors import ConfigError

_ALIASES: Final = {"anonymous": "00000000-0000-0000-0000-000000000002"}  # used for requests without a token


@dataclass(frozen=True, slots=True)
class ObjectKind:
    """A kind of ACL object, such as policy or token. `key` is the field that identifies an object in API paths."""

    word: str
    many: str
    key: str = "ID"
    has_names: bool = True

    @property
    def has_ids(self) -> bool:
        """Whether objects have an ID besides their name."""
        return self.key != "Name"

    def rows(self, client: Client, parameters: Mapping[str, object] | None = None) -> list[dict[str, Any]]:
        """List all objects. The API omits some fields in lists."""
        return client.get(f"/v1/acl/{self.many}", parameters).rows()

    def find(self, client: Client, begin: str | None, name: str | None = None) -> str:
        """Return the key of the object with the ID prefix `begin`, or else with the name `name`.

        Raises CommandFailed unless exactly one matches. The error omits `begin`, in case a secret was passed by
        mistake.
        """
        if not begin and not name:
            ways = ["--id ID"] * self.has_ids + ["--name NAME"] * self.has_names
            raise ConfigError(f"specify the {self.word} with {' or '.join(ways)}")
        rows = self.rows(client)
        if begin:
            begin = _ALIASES.get(begin, begin).lower()
            keys = [str(row[self.key]) for row in rows if str(row[self.key]).startswith(begin)]
            what = f"whose {self.key} has that prefix"
        else:
            keys = [str(row[self.key]) for row in rows if row["Name"] == name]
            what = f'"{name}"'
        if len(keys) > 1:
            raise CommandFailed(f"there are {len(keys)} {self.many} {what}: give a longer prefix")
        if not keys:
            raise CommandFailed(f"no such {self.word} {what}; see raftreg acl {self.word} list")
        return keys[0]

    def read(self, client: Client, key: str) -> dict[str, Any]:
        return client.get(f"/v1/acl/{self.word}/{key}").table(self.key)

    def put(self, client: Client, body: Mapping[str, object], key: str = "") -> dict[str, Any]:
        """Create an object, or replace the one with `key`. Return the stored object."""
        return client.put(f"/v1/acl/{self.word}/{key}".rstrip("/"), body).table(self.key)

    def update(self, client: Client, old: Mapping[str, Any], body: Mapping[str, object]) -> dict[str, Any]:
        """Replace the object `old`, and return the new one. Raises CommandFailed if it changed after it was read."""
        path = f"/v1/acl/{self.word}/{old[self.key]}"
        return put_if_unchanged(client, path, body, old["ModifyIndex"]).table(self.key)

    def delete(self, client: Client, key: str, *, force: bool = False) -> None:
        """Delete an object and print a confirmation."""
        client.call("DELETE", f"/v1/acl/{self.word}/{key}", {"force": force})
        click.echo(f'{self.word.replace("-", " ").capitalize()} "{key}" deleted successfully')


POLICY: Final = ObjectKind("policy", "policies")
ROLE: Final = ObjectKind("role", "roles")
TOKEN: Final = ObjectKind("token", "tokens", key="AccessorID", has_names=False)
AUTH_METHOD: Final = ObjectKind("auth-method", "auth-methods", key="Name")
BINDING_RULE: Final = ObjectKind("binding-rule", "binding-rules", has_names=False)
