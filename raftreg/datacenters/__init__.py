"""Read-only copies of the catalogs of other datacenters, and the stream that feeds them.

- Clusters stay independent. Nothing here touches the Raft log or snapshots, and a link never delays a local request.
- A copy has the indexes of its origin. No change of a result leaves its index unchanged.
- A copy is served only once it is complete, and then also while its link is down.
- The reported age of a copy is never too low, and no token is sent to an address that has not proved its name.

`export` produces the stream of `frames`, a `link` receives it, and `catalog_copy` applies it. `views` serves queries
from one copy or from all of them. `directory` holds the links of a node, `failover` selects among them, and `forwarder`
sends the requests that a copy cannot serve to an `endpoint`.
"""

from raftreg.datacenters.directory import Datacenters
from raftreg.datacenters.link import Link
from raftreg.datacenters.views import ALL, NO_PATH

__all__ = ["ALL", "NO_PATH", "Datacenters", "Link"]
