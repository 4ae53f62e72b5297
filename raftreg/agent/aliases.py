"""Alias checks may target only what their token may read."""

import re
from itertools import islice
from typing import Final

from msgspec.structs import replace

from raftreg.access.guard import GuardedRegistry
from raftreg.agent.caller import LocalNode
from raftreg.model import Check, Service
from raftreg.model.acl_rules import PermissionSet
from raftreg.state.aliases import ALLOWED_SERVICES, HIDES_NODE, option, target_of
from raftreg.state.catalog import Catalog
from raftreg.state.changes import fold
from raftreg.state.commands import Register

_WORD: Final = re.compile(r"[^\W_]+")
_WORDS_MAX: Final = 8  # maximum number of ID prefixes to try as service names


def scope_aliases(context: LocalNode, command: Register) -> Register:
    """Record in each alias check what the token may read, because the leader evaluates aliases without a token."""
    registry = context.registry
    if not isinstance(registry, GuardedRegistry) or all(check.type != "alias" for check in command.checks):
        return command
    permissions = registry.caller.rights
    catalog = registry.state.catalog
    checks = (_scope_alias(permissions, catalog, check, command.service) for check in command.checks)
    return replace(command, checks=tuple(checks))


def _scope_alias(permissions: PermissionSet, catalog: Catalog, check: Check, own: Service | None) -> Check:
    if check.probe is None or check.probe.kind != "alias":
        return check
    options = dict(check.probe.options or {})
    if "node" not in permissions.open and not option(check, "AliasNode"):
        options[HIDES_NODE] = True
    if "service" not in permissions.open and option(check, "AliasService"):
        options[ALLOWED_SERVICES] = _service_names(permissions, catalog, check, own)
    return replace(check, probe=replace(check.probe, options=options))


def _service_names(
    permissions: PermissionSet, catalog: Catalog, alias: Check, own: Service | None
) -> list[str]:
    """Return the service names an alias check may follow: its current target, and likely future ones.

    Likely names are the check's own service, the target ID and its prefixes (`db` for `db-1`), if the token may read
    them.
    """
    target_id = option(alias, "AliasService")
    words = islice(_WORD.finditer(target_id), _WORDS_MAX)
    candidates = {target_id, *(target_id[: word.end()] for word in words)}
    if own is not None:
        candidates.add(own.name)
    names = {fold(name) for name in candidates if permissions.level("service", name)}
    is_own = own is not None and own.id == target_id and not option(alias, "AliasNode")
    target = None if is_own else target_of(catalog, alias, own)[0]
    if target is not None:
        names.add(fold(target.name))
    return sorted(names)
