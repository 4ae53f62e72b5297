"""The DNS server: serves `consul.` and an optional second domain from this node's local state.

    query -> `wire` (parse) -> `zone` (interpret the name) -> `resolver` (build a cached plan)
          -> `selection` (choose for this answer) -> `plans` (render)

Only `server` and `recursors` do I/O. Guarantees:

* `Responder.reply` never raises. For any input it returns a message or None.
* Answers need no leader and may be as old as a stale read. They reflect a change as soon as this node has applied it,
  or shortly after if the service has hundreds of instances.
* Whether a name exists does not depend on the query type (RFC 8020). Negative answers carry the SOA (RFC 2308).
* A response never exceeds the client's size limit. An answer that does not fit is omitted with its additional records.
* One client cannot starve the others. TCP connections are limited in number, concurrent queries and idle time, and very
  large answers are built over several event loop iterations.

Zone transfers, DNSSEC, NOTIFY and dynamic updates are not supported. Queries for other domains are forwarded to the
configured recursors, or get REFUSED.

Spec: RFC 1035 (messages), 2181, 2782 (SRV), 3596 (AAAA), 6891 (EDNS), 7766 (TCP). Names are as in Consul 1.8
(https://developer.hashicorp.com/consul/docs/services/discovery/dns-overview).
"""

from raftreg.config.dns import ZoneSettings
from raftreg.dns.responder import DnsReply, Responder

__all__ = ["DnsReply", "Responder", "ZoneSettings"]
