"""The workload `tokens`, against a node that returns from a fault with the tokens that it had before."""

import json

from raftreg.checkers.randomness import RandomStreams
from raftreg.clock import SystemClock
from raftreg.verify.client import NodeResponse, RecordingClient, SharedRun
from raftreg.verify.history import FaultEvent, RunRecord, VerdictKind
from raftreg.verify.workloads.tokens import Tokens


class TokenServer:
    """Stands in for the connection to a node. A token's secret is its accessor ID."""

    def __init__(self, status_if_revived):
        self.valid = set()
        self.revived = set()
        self._status_if_revived = status_if_revived

    async def request(self, method, path, body):
        if path == "/v1/acl/token":
            secret = json.loads(body)["AccessorID"]
            self.valid.add(secret)
            return NodeResponse(200, {}, json.dumps({"SecretID": secret}).encode())
        if method == "DELETE":
            self.valid.remove(path.rpartition("/")[2])
            return NodeResponse(200, {}, b"true")
        secret = path.partition("token=")[2].partition("&")[0]
        if secret in self.revived:
            return NodeResponse(self._status_if_revived, {}, b"")
        return NodeResponse(200 if secret in self.valid else 403, {}, b"")


async def verdict_after_a_long_fault(monkeypatch, status):
    server = TokenServer(status)
    monkeypatch.setattr(SharedRun, "connect", lambda *_: server)
    world = SharedRun({"n1": None}, SystemClock(), RunRecord(), 1.0, "p")
    client = RecordingClient(world, "tokens", RandomStreams(1).stream("client"))
    workload = Tokens(world)
    await workload.step(client)
    valid_at_fault = set(server.valid)
    world.record.faults.append(FaultEvent("kill", "kill", ("n1",), 0.0))
    for _ in range(200):  # About 20 tokens are deleted meanwhile.
        await workload.step(client)
    server.revived = valid_at_fault
    for _ in range(50):
        await workload.step(client)
    (verdict,) = workload.verdicts()
    return verdict


async def test_tokens_that_were_valid_when_a_fault_began_are_tried_after_it(monkeypatch):
    verdict = await verdict_after_a_long_fault(monkeypatch, 200)
    assert VerdictKind.FAIL == verdict.outcome
    assert "status 200" == verdict.proof[-1].result


async def test_a_conflict_is_not_an_acceptance(monkeypatch):
    verdict = await verdict_after_a_long_fault(monkeypatch, 409)
    assert VerdictKind.PASS == verdict.outcome
