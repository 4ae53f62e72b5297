"""Applies the settings that an operator changes during an incident or an upgrade, without a restart."""

from raftreg.config import Config
from raftreg.duties.feature_levels import LevelHold
from raftreg.registry import Registry
from raftreg.runtime.reload import Reloads


def hold_level(registry: Registry, config: Config, reloads: Reloads) -> LevelHold:
    """Return the hold that follows `max-feature-level`."""
    hold = LevelHold(registry, config.max_feature_level)

    async def reload(config: Config) -> str:
        return f"max-feature-level {hold.limit or 'auto'}" if hold.use(config.max_feature_level) else ""

    reloads.add("max-feature-level", reload)
    return hold
