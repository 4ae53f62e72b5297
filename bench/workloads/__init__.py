"""The workloads that compare raftreg with Consul and etcd. `bench.versus` runs them."""

from bench.workloads.base import Workload
from bench.workloads.failover import Failover, Restart
from bench.workloads.propagation import Propagation
from bench.workloads.reads import Reads
from bench.workloads.resources import Resources
from bench.workloads.sidecars import Sidecars
from bench.workloads.storm import PolicyStorm, Storm, TokenStorm
from bench.workloads.traffic import AclTraffic, Traffic
from bench.workloads.watch import Watch
from bench.workloads.writes import Registrations, Writes

WORKLOADS: dict[str, type[Workload]] = {
    "resources": Resources,
    "traffic": Traffic,
    "traffic-acl": AclTraffic,
    "writes": Writes,
    "registrations": Registrations,
    "reads": Reads,
    "watch": Watch,
    "storm": Storm,
    "storm-tokens": TokenStorm,
    "storm-policies": PolicyStorm,
    "sidecars": Sidecars,
    "propagation": Propagation,
    "restart": Restart,
    "failover": Failover,
}

__all__ = ["WORKLOADS", "Workload"]
