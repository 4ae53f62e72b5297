"""Applies the settings that an operator changes during an incident or an upgrade, without a restart."""

import asyncio
from typing import Final

from msgspec.structs import replace

from raftreg.config import Config
from raftreg.duties.deregistration import RemovalHolds
from raftreg.duties.feature_levels import LevelHold
from raftreg.registry import Registry
from raftreg.registry.quota import limit_for
from raftreg.runtime.reload import Reloads
from raftreg.runtime.self_checks import NodeSetup, setup_of

_HOLD_SETTING: Final = "hold-removals-above"


def hold_level(registry: Registry, config: Config, reloads: Reloads) -> LevelHold:
    """Return the hold that follows `max-feature-level`."""
    hold = LevelHold(registry, config.max_feature_level)

    async def reload(config: Config) -> str:
        return f"max-feature-level {hold.limit or 'auto'}" if hold.use(config.max_feature_level) else ""

    reloads.add("max-feature-level", reload)
    return hold


def follow_reloads(registry: Registry, holds: RemovalHolds, config: Config, reloads: Reloads) -> NodeSetup:
    """Make `max-state-bytes` and `hold-removals-above` reloadable. Return a setup that shows the values in use."""
    setup = setup_of(config)
    effective = dict(setup.settings)

    async def reload_quota(config: Config) -> str:
        limit = await asyncio.to_thread(limit_for, config.max_state_bytes)
        return f"max-state-bytes {limit or 'off'}" if registry.quota.use_limit(limit) else ""

    async def reload_hold(config: Config) -> str:
        is_new = config.hold_removals_above != holds.percent
        holds.percent = config.hold_removals_above
        effective[_HOLD_SETTING] = setup_of(config).settings[_HOLD_SETTING]
        return f"{_HOLD_SETTING} {effective[_HOLD_SETTING]}" if is_new else ""

    reloads.add("max-state-bytes", reload_quota)
    reloads.add(_HOLD_SETTING, reload_hold)
    return replace(setup, settings=effective)
