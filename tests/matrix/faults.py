"""The columns of the matrix. Each function makes a change, yields while it lasts, and removes its cause."""

import signal
import time
from dataclasses import dataclass
from itertools import count

from tests.certificates import Authority
from tests.e2e.cluster import wait_until
from tests.matrix.deployment import PERMISSIONS, new_token, replace_file
from tests.matrix.gateway import FixedResponse
from tests.matrix.programs import TTL_S

# Longer than the interval of all heartbeats and renewals.
_HEARTBEATS_S = 4.5
# The reset of an event stream stands for all changes until it is sent, so the next version must come later.
_RESET_S = 4.0


@dataclass(frozen=True)
class Fault:
    cause: str = ""  # a regular expression that a warning about it must match
    accepts_writes: bool = True  # whether the operator publishes a version meanwhile


def _gather_at(deployment, node):
    """Move all programs to one node, so that its failure concerns every one of them."""
    others = deployment.gateways.keys() - {node.name}
    for name in others:
        deployment.gateways[name].route(None)
    time.sleep(_HEARTBEATS_S)
    deployment.connect(*others)
    deployment.avoid(node)
    return node


def nothing(deployment, programs):
    yield Fault()


def leader_killed(deployment, programs):
    leader = _gather_at(deployment, deployment.leader())
    leader.kill()
    yield Fault()
    deployment.cluster.start(leader.name)


def node_frozen(deployment, programs):
    leader = _gather_at(deployment, deployment.leader())
    leader.signal(signal.SIGSTOP)
    yield Fault()
    leader.signal(signal.SIGCONT)


def node_black_holed(deployment, programs):
    _gather_at(deployment, deployment.cluster["n1"])
    deployment.gateways["n1"].black_hole()
    yield Fault()
    deployment.connect("n1")


def foreign_server(deployment, programs):
    _gather_at(deployment, deployment.cluster["n1"])
    with FixedResponse(404, "<h1>Not Found</h1>", deployment.node_certificate) as foreign:
        deployment.gateways["n1"].route(foreign.port)
        yield Fault()
        deployment.connect("n1")


def quorum_lost(deployment, programs):
    deployment.cluster["n2"].kill()
    deployment.cluster["n3"].kill()
    yield Fault("leader|respond", accepts_writes=False)
    deployment.cluster.start("n2", "n3")


def all_restarted(deployment, programs):
    for node in deployment.cluster.running():
        deployment.gateways[node.name].route(None)
        node.kill()
    yield Fault("respond|refuse|connect", accepts_writes=False)
    deployment.cluster.start()
    deployment.connect(*deployment.gateways)


def overloaded(deployment, programs):
    with (
        FixedResponse(429, "Too Many Requests", deployment.node_certificate) as limited,
        FixedResponse(503, "Service Unavailable", deployment.node_certificate) as unavailable,
    ):
        deployment.gateways["n1"].route(limited.port)
        deployment.gateways["n2"].route(unavailable.port)
        deployment.gateways["n3"].route(unavailable.port)
        yield Fault("429|503")
        deployment.connect(*deployment.gateways)


def backup_restored(deployment, programs):
    backup = deployment.call("GET", "/v1/snapshot").body
    programs.publish()
    programs.wait_until_current()
    deployment.call("PUT", "/v1/snapshot", backup)
    time.sleep(_RESET_S)
    yield Fault("reset")


def cluster_replaced(deployment, programs):
    """The new cluster accepts the same token, so only its ID shows that the data is elsewhere and not deleted."""
    backup = deployment.call("GET", "/v1/snapshot").body
    previous = deployment.cluster
    deployment.cluster = deployment.new_cluster("second")
    deployment.set_up_access()
    deployment.connect(*deployment.gateways)
    for node in previous.running():
        node.kill()
    yield Fault("cluster|mesh enable", accepts_writes=False)
    deployment.call("PUT", "/v1/snapshot", backup)
    time.sleep(_RESET_S)


def quota_full(deployment, programs):
    keys = (f"/v1/kv/ballast/{number}" for number in count())
    for size in (100_000, 10_000, 1000, 0):
        while deployment.call("PUT", next(keys), bytes(size), accept=(200, 507)).status == 200:
            pass
    yield Fault("quota")
    deployment.call("DELETE", "/v1/kv/ballast/?recurse")


def _issue_token(deployment, prefix=""):
    deployment.token = new_token()
    deployment.put("/v1/acl/token", deployment.token)
    replace_file(deployment.token_file, f"{prefix}{deployment.token['SecretID']}\r\n")


def token_rotated(deployment, programs):
    previous = deployment.token
    _issue_token(deployment, prefix="\N{BYTE ORDER MARK}")
    time.sleep(_HEARTBEATS_S)
    deployment.call("DELETE", f"/v1/acl/token/{previous['AccessorID']}")
    yield Fault()


def token_deleted(deployment, programs):
    deployment.call("DELETE", f"/v1/acl/token/{deployment.token['AccessorID']}")
    yield Fault("token")
    _issue_token(deployment)


def permission_removed(deployment, programs):
    deployment.permit('key "unrelated" { policy = "read" }')
    yield Fault("token|permission")
    deployment.permit(PERMISSIONS)
    time.sleep(_RESET_S)


def certificates_renewed(deployment, programs):
    """Nodes and programs move to a new CA, in the order that needs no downtime."""

    def reload():
        for node in deployment.cluster.running():
            before = node.said().count("reloaded")
            node.signal(signal.SIGHUP)
            wait_until("the reload", lambda node=node, before=before: node.said().count("reloaded") > before)

    authority = Authority(deployment.folder, "next-ca")
    root = authority.files.certificate.read_text()
    replace_file(deployment.ca_file, deployment.ca_file.read_text() + root)
    reload()
    time.sleep(_HEARTBEATS_S)
    deployment.install_certificates(authority)
    reload()
    time.sleep(_HEARTBEATS_S)
    replace_file(deployment.ca_file, root)
    reload()
    deployment.connect(*deployment.gateways)
    yield Fault()


def paused(deployment, programs):
    for program in programs:
        program.signal(signal.SIGSTOP)
    time.sleep(TTL_S)
    wait_until("all sessions expire", lambda: not deployment.get("/v1/session/list"))
    for program in programs:
        program.signal(signal.SIGCONT)
    yield Fault()


def forked(deployment, programs):
    forking = [program for program in programs if program.can_fork]
    for program in forking:
        program.signal(signal.SIGUSR1)
    # A program that waits in an iterator forks after its next item.
    programs.publish()
    wait_until("the forks", lambda: all(one.has_ended() or one.reports("forked") for one in forking))
    yield Fault()
