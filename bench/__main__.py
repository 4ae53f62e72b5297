"""Lists and runs the benchmarks.

python -m bench list
python -m bench run NAME [OPTIONS]     `run` may be left out; --help shows the options of a benchmark
python -m bench OPTIONS                several comparisons in one run, such as --quick --only reads,watch
"""

import os
import signal
import sys

from bench import RENAMED

# Each table maps a name to a rough duration on two cores, and to the question that the benchmark answers.
COMPARISONS = {
    "headline": ("10 min", "How does raftreg compare with Consul and etcd? Prints the tables of the docs"),
    "traffic": ("9 min", "What is the throughput of requests that resemble real traffic?"),
    "traffic-acl": ("3 min", "The same with ACLs enabled"),
    "writes": ("5 min", "What are the latency and throughput of key writes?"),
    "registrations": ("2 min", "What is the throughput of catalog and agent registrations?"),
    "reads": ("8 min", "What is the throughput of repeated reads, by consistency mode and result size?"),
    "watch": ("3 min", "How soon do 1 to 5,000 watchers see a change?"),
    "storm": ("1 min", "What does a rolling deployment cost while 500 clients watch the service?"),
    "storm-tokens": ("1 min", "The same with a token for each watcher"),
    "storm-policies": ("1 min", "The same with a token and a policy for each watcher"),
    "sidecars": ("1 min", "What does one registration cost with 100 sidecars?"),
    "propagation": ("2 min", "How soon does a dead instance disappear from all nodes?"),
    "resources": ("3 min", "How much CPU, memory and disk does a node use?"),
    "restart": ("1 min", "How long does a restart with data take?"),
    "failover": ("6 min", "How long is the write outage when the leader dies or hangs?"),
}
# These run `raftreg bench NAME`.
BUILT_IN = {
    "election": ("1 min", "How long does it take to detect a failed leader and to elect another?"),
    "replication": ("1 min", "How soon is a write committed, and applied by the followers?"),
    "consistency": ("1 min", "Do the consistency guarantees hold while nodes fail?"),
    "impact": ("1 min", "What do watchers, lock holders and health checks notice of a node failure?"),
}
SCRIPTS = {
    "fleet": ("1 min", "What do instances cost? Also with --versus, --large, --capacity, --memory"),
    "heartbeats": ("3 min", "What does a heartbeat cost, and do heartbeats survive a flood of lookups?"),
    "event_loop": ("10 min", "How long does each route block the event loop?"),
    "large": ("10 min", "Do large reads, snapshots and many watchers delay small writes?"),
    "growth": ("5 min", "Do time and memory grow faster than the data?"),
    "checker": ("10 s", "How fast is the linearizability checker?"),
    "expiry": ("80 s", "Do sessions expire on time, also across a failover?"),
    "removals": ("3 min", "Do instances stay registered when most of them miss their heartbeats?"),
    "node_loss": ("6 min", "Do 10,000 instances and their probes move evenly when a node is lost?"),
    "datacenters": ("4 min", "How fast is a link to another datacenter, and what does its copy cost?"),
    "kubernetes": ("3 min", "What does the Kubernetes sync cost with 5,000 pods, and how fast is it?"),
    "clients": ("5 min", "Does the client library hide node failures from programs?"),
    "transports": ("30 s", "What does calling a service by name add to a request?"),
    "faults": ("60 min", "Is a write lost or a read stale under crashes, partitions and power cuts?"),
    "members": ("20 min", "Do membership changes under load disturb clients?"),
    "crashes": ("3 min", "Does storage recover from a power cut at every disk operation?"),
    "soak": ("60 min", "Do memory, disk use and latency stay flat under churn?"),
    "conformance": ("5 min", "Do the recorded Consul scenarios pass while a follower restarts?"),
    "upgrade": ("2 min", "Can a cluster be upgraded, and ACLs enabled, under load? Which locks are lost?"),
    "fuzz_api": ("1 min", "Do random requests cause internal errors or bypass ACLs?"),
    "fuzz_limits": ("10 min", "Do extreme requests crash or stall a node?"),
    "compare": ("1 s", "What became worse between two sets of results?"),
}


def command(arguments: list[str]) -> list[str]:
    """Return the module to run, followed by its arguments. Raises LookupError for an unknown name."""
    if not arguments or arguments[0].startswith("-"):
        return ["bench.versus", *arguments]
    name, *options = (arguments[1:] or [""]) if arguments[0] == "run" else arguments
    name = RENAMED.get(name, name)
    if name in COMPARISONS:
        return ["bench.versus", *(["--headline"] if name == "headline" else ["--only", name]), *options]
    if name in BUILT_IN:
        return ["raftreg", "bench", name, *options]
    if name in SCRIPTS:
        return [f"bench.{name}", *options]
    raise LookupError(f"unknown benchmark {name!r}: `bench/run.sh list` shows the names")


def main(arguments: list[str]) -> int:
    if arguments[:1] == ["list"]:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # End quietly in a pipe to `head`.
        for title, table in (
            ("Comparisons (add --versus consul,etcd; durations are per product)", COMPARISONS),
            ("Parts of `raftreg bench`", BUILT_IN),
            ("raftreg alone", SCRIPTS),
        ):
            print(title)
            for name, (duration, question) in table.items():
                print(f"  {name:15}{duration:>7}  {question}")
        return 0
    if arguments in (["-h"], ["--help"]):
        print(__doc__, flush=True)
    try:
        os.execv(sys.executable, [sys.executable, "-m", *command(arguments)])
    except LookupError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
