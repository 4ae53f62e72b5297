"""Health checks: each node probes the services that were registered through it, and some of absent members.

    catalog -> Prober -> a probe (http, tcp, udp, grpc, h2ping, script) -> Thresholds -> Reports -> `Registry.write`

* Each check is probed once per interval (at least 1 s), never concurrently, by the node that `assignment` names.
  Probing resumes after a restart or restore, and follows a check that moves to another node.
* A status change is written immediately, conditional on the probed record being unchanged. So a result never overwrites
  a new definition, a move or a deregistration. A node that was paused or cut off meanwhile probes again first.
* A change of output alone is replicated only for a failing check, and at a limited rate (see `output_updates`).
* Unresponsive targets do not delay responsive ones: slow and new checks share half of the slots, and are probed less
  often if those run out. If more checks than slots hang at once, the others are delayed once.
* Probes never block the event loop: names are resolved in threads, and probes start in small batches.
* Stored output is limited to 4 KiB, and only a bounded part of a response is read.
* Proxy environment variables are ignored. As in Consul, every probe opens a new connection.

TTL and alias checks need no probe; see `raftreg.duties`. Behaviour and output follow
https://developer.hashicorp.com/consul/docs/services/usage/checks.
"""

from raftreg.checks.factory import ProbeFactory, ProbeSettings
from raftreg.checks.prober import Prober

__all__ = ["ProbeFactory", "ProbeSettings", "Prober"]
