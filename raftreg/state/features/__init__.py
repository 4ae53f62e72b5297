"""The replicated features besides keys, catalog, sessions and transactions, one per module. See `state.feature`."""

from raftreg.state.configuration import history, rollouts, rules
from raftreg.state.feature import add_feature
from raftreg.state.features import (
    acl,
    autopilot,
    config_entries,
    coordinates,
    events,
    mesh_ca,
    prepared_queries,
)

# The order is that of `after_command` hooks, event kinds, and errors about a backup's feature level.
add_feature(events.FEATURE)
add_feature(prepared_queries.FEATURE)
add_feature(config_entries.FEATURE)
add_feature(coordinates.FEATURE)
add_feature(autopilot.FEATURE)
add_feature(acl.FEATURE)
add_feature(rules.FEATURE)
add_feature(history.FEATURE)
add_feature(rollouts.FEATURE)
add_feature(mesh_ca.FEATURE)
