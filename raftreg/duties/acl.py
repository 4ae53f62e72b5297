"""Keeps access control in order: raises the cluster to the setting of its leader, and removes expired tokens.

Leader only.
"""

import logging
from collections.abc import Sequence
from typing import Final

from raftreg.commands.acl import AclBootstrap, AclModeSet, TokenDelete
from raftreg.model.acl import MANAGEMENT, AclMode, AclToken, stricter
from raftreg.registry import Registry
from raftreg.state import Topic
from raftreg.versions import TOKENS

log = logging.getLogger(__name__)
_LOOK_S: Final = 5.0
_SOON_S: Final = 0.2  # while the leader has something to set
_FOLLOWS_S: Final = 3600.0  # a change of the leader wakes all duties earlier
_REMOVED_MAX: Final = 100  # tokens in one step


class AclDuty:
    """Sets what the settings `acl` and `acl-management-token` ask for, while this node leads."""

    name = "access control"

    def __init__(self, registry: Registry, mode: AclMode, secret: str | None) -> None:
        self._registry = registry
        self._mode, self.secret = mode, secret

    def on_topics(self, topics: Sequence[Topic]) -> None:
        """Ignore the state: no change of it wakes this duty."""

    async def step(self) -> float:
        """Create the first token, raise the mode, and remove tokens whose time is over."""
        registry, acl = self._registry, self._registry.state.acl
        if not registry.is_leader():
            return _FOLLOWS_S
        lacks_token = self.secret is not None and self.secret not in acl.accessors
        lacks_mode = stricter(acl.mode, self._mode) != acl.mode
        if registry.state.level < TOKENS:
            return _SOON_S if lacks_token or lacks_mode else _LOOK_S
        if lacks_token:
            await self._create_token(str(self.secret))
        if lacks_mode:
            await registry.write(AclModeSet(self._mode, only_raises=True), as_leader=True)
            log.info("access control is %s: the setting acl of this node asks for it", self._mode)
        now_ns = registry.clock.wall() * 1e9
        expired = [token.accessor for token in acl.tokens.values() if 0 < token.expires_ns < now_ns]
        for accessor in expired[:_REMOVED_MAX]:
            await registry.write(TokenDelete(accessor), as_leader=True)
        return _LOOK_S

    async def _create_token(self, secret: str) -> None:
        """Create the management token of the settings. It may also join those that exist."""
        clock, acl = self._registry.clock, self._registry.state.acl
        token = AclToken(
            accessor=clock.uuid(),
            secret=secret,
            description="Initial Management Token",
            policies=(MANAGEMENT,),
            created_ns=round(clock.wall() * 1e9),
        )
        await self._registry.write(AclBootstrap(token, acl.bootstrapped), as_leader=True)
        log.info("created the management token of the settings: accessor %s", token.accessor)
