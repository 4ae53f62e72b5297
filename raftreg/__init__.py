"""raftreg: a Raft-replicated service registry and key-value store that speaks Consul's HTTP API."""

from raftreg._compat import finder as _finder

__version__ = "0.5.0"

_finder.install()
