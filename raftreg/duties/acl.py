"""The leader's ACL duty: raises the cluster's ACL mode to its own setting, and deletes expired tokens."""

import logging
from collections.abc import Sequence
from typing import Final

from raftreg.errors import Refused
from raftreg.model.acl import MANAGEMENT, AclMode, AclToken, stricter
from raftreg.registry import Registry
from raftreg.state import Topic
from raftreg.state.features.acl import AclBootstrap, AclModeSet, TokenDelete
from raftreg.versions import TOKENS

log = logging.getLogger(__name__)
_POLL_S: Final = 5.0
_PENDING_POLL_S: Final = 0.2  # while a setting is waiting to be applied
_FOLLOWER_POLL_S: Final = 3600.0  # on a follower; a leader change wakes all duties anyway
_REMOVED_MAX: Final = 100  # tokens per step
# A single node has no peers to verify its clock, so the clock must run this long without a jump before it is trusted to
# delete tokens.
_CLOCK_STABLE_S: Final = 600.0
_CLOCK_JUMP_S: Final = 30.0


class AclDuty:
    """Applies the `acl` and `acl-management-token` settings while this node is the leader."""

    name = "access control"

    def __init__(self, registry: Registry, mode: AclMode, secret: str | None) -> None:
        self._registry = registry
        self._mode = mode
        self.secret = secret
        self._origin: float | None = None  # wall clock minus monotonic clock at the last step
        self._clock_stable_since = 0.0
        self._from_future: dict[str, float] = {}  # when each token with a future creation time was first seen

    def on_topics(self, topics: Sequence[Topic]) -> None:
        pass

    async def step(self) -> float:
        """Create the management token, raise the ACL mode, and delete expired tokens."""
        registry = self._registry
        acl = self._registry.state.acl
        if not registry.is_leader():
            return _FOLLOWER_POLL_S
        lacks_token = self.secret is not None and self.secret not in acl.accessors
        lacks_mode = stricter(acl.mode, self._mode) != acl.mode
        if registry.state.level < TOKENS:
            return _PENDING_POLL_S if lacks_token or lacks_mode else _POLL_S
        if lacks_token and not await self._create_token(str(self.secret)):
            return _PENDING_POLL_S
        if lacks_mode:
            await registry.write(AclModeSet(self._mode, only_raises=True), as_leader=True)
            log.info("set the ACL mode to %s, as this node's `acl` setting requires", self._mode)
        for accessor in self._expired_tokens()[:_REMOVED_MAX]:
            await registry.write(TokenDelete(accessor), as_leader=True)
        return _POLL_S

    def _expired_tokens(self) -> list[str]:
        """Return the accessors of the tokens that can be deleted.

        A token that a wrong clock dated in the future is included once it has been observed for its whole lifetime.
        """
        clock = self._registry.clock
        if not clock.is_confirmed:
            return []
        now = clock.now()
        wall = clock.wall()
        if self._origin is None or abs(wall - now - self._origin) > _CLOCK_JUMP_S:
            self._clock_stable_since = now
        self._origin = wall - now
        clock_stable_s = now - self._clock_stable_since
        # Expired tokens are rejected and hidden anyway, so their deletion can wait.
        is_unproven = clock.is_alone and clock_stable_s < _CLOCK_STABLE_S
        after_ns = (wall - clock_stable_s - _CLOCK_JUMP_S) * 1e9 if is_unproven else 0
        now_ns = wall * 1e9
        future_ns = (wall + _CLOCK_JUMP_S) * 1e9
        expired = []
        from_future = {}
        for token in self._registry.state.acl.tokens.values():
            if not token.expires_ns:
                continue
            if after_ns < token.expires_ns < now_ns:
                expired.append(token.accessor)
            elif token.created_ns > future_ns or token.accessor in self._from_future:
                seen = from_future[token.accessor] = self._from_future.get(token.accessor, now)
                if (now - seen) * 1e9 >= token.expires_ns - token.created_ns:
                    expired.append(token.accessor)
        self._from_future = from_future
        return expired

    async def _create_token(self, secret: str) -> bool:
        """Create the configured management token. Return False if another bootstrap was applied meanwhile."""
        clock = self._registry.clock
        reset_index = self._registry.state.acl.bootstrapped
        token = AclToken(
            accessor=clock.uuid(),
            secret=secret,
            description="Initial Management Token",
            policies=(MANAGEMENT,),
            created_ns=round(clock.wall() * 1e9),
        )
        try:
            await self._registry.write(AclBootstrap(token, reset_index), as_leader=True)
        except Refused:
            if self._registry.state.acl.bootstrapped == reset_index:
                raise
            return False
        log.info(
            "created the token from the `acl-management-token` setting, with accessor %s", token.accessor
        )
        return True
