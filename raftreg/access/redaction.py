"""Decides which UUIDs `redact` hides. The audit log also hides session IDs and unknown UUIDs that may be secrets."""

import re
from typing import TYPE_CHECKING, Final

from raftreg.access.authorizer import AUDITED_MAX
from raftreg.access.resolver import KINDS
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.runtime import redaction
from raftreg.state import State

if TYPE_CHECKING:
    from raftreg.access.resolver import AclResolver

MASK: Final = redaction.MASK
_LENGTH_MAX: Final = 1000  # characters
# Paths that end in a secret. A session ID counts as one, since it can release the session's locks.
_SECRET_PATH: Final = lazy_pattern(
    "/(?:acl/(?:clone|destroy|info|rules/translate|update)|session/(?:destroy|info|renew))/(.+)",
    re.IGNORECASE | re.DOTALL,
)
_AGENT_TOKEN_PATH: Final = lazy_pattern("/agent/token/(.+)", re.IGNORECASE | re.DOTALL)
_KV_PATH: Final = "/v1/kv/"
# Below these paths users choose the names, which may be UUIDs.
_PATHS_WITH_NAMES: Final = (
    _KV_PATH,
    "/v1/agent/check",
    "/v1/agent/service",
    "/v1/catalog/",
    "/v1/config/",
    "/v1/coordinate/",
    "/v1/event/",
    "/v1/health/",
    "/v1/query/",
)


def is_token_secret(access: "AclResolver", uuid: str) -> bool:
    """Return whether a UUID is the secret of a token in the cluster's state or in this node's configuration."""
    if uuid in access.registry.state.acl.accessors or uuid in access.acl.accessors:
        return True
    return uuid == access.first_token or any(uuid == access.tokens.get(kind) for kind in KINDS)


def masked_path(path: str, secret: str, state: State) -> str:
    """Replace actual and possible secrets in a decoded path with `...`. `secret` is the request's token."""
    if not path.startswith(_KV_PATH):
        end = _SECRET_PATH.search(path)
        kind = _AGENT_TOKEN_PATH.search(path)
        if end is not None:
            path = path[: end.start(1)] + MASK
        elif kind is not None and kind[1] not in KINDS:
            path = path[: kind.start(1)] + MASK
    return masked(path, secret, state, may_name=path.startswith(_PATHS_WITH_NAMES))


def masked(text: str, secret: str, state: State, *, may_name: bool = True, limit: int = _LENGTH_MAX) -> str:
    """Redact token secrets and session IDs in text from a request.

    With `may_name`, unknown UUIDs are assumed to be user-chosen names and are left in place.
    """
    return redaction.redact(
        text, secret, hides=lambda uuid: not _is_public_id(uuid, state, may_name), limit=limit
    )


def masked_permissions(text: str, secret: str, state: State) -> str:
    """Like `masked`, with room for the whole of an `AccessVerdict.summary`, whose end says what it omits."""
    return masked(text, secret, state, limit=2 * AUDITED_MAX)


def _is_public_id(found: str, state: State, may_be_name: bool) -> bool:
    """Return whether a UUID is an identifier that is safe to log."""
    acl = state.acl
    for one in (found, found.lower()):
        if any(one in records for records in (acl.tokens, acl.policies, acl.roles, acl.logins.rules)):
            return True
        if one in acl.accessors or state.sessions.get(one) is not None:
            return False
    return may_be_name
