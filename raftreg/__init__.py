"""raftreg: a Raft-replicated service registry and key-value store that speaks Consul's HTTP API."""

from raftreg import moved

__version__ = "0.2.0"

moved.install()
