"""Other members try a target that this node cannot reach."""

import asyncio
import errno
import socket

import pytest

from raftreg.checks.dial import ProbeFailed, TargetUnreachable, dial
from raftreg.checks.factory import ProbeFactory, ProbeSettings
from raftreg.checks.host_names import HostResolver
from raftreg.checks.indirect import HELPERS_MAX, IndirectProbes
from raftreg.checks.prober import INDIRECT_PAUSE_S
from raftreg.checks.result import CheckOutcome
from raftreg.formats.addresses import Address
from raftreg.model import Check, Probe, Service
from raftreg.model.instances import SOURCE
from raftreg.state.commands import LevelRaise
from raftreg.versions import MEMBER_CALLS
from tests.asynchronous import async_test
from tests.checks.fake_prober import http_check, run
from tests.checks.test_takeover import form_cluster

TIMED_OUT = TargetUnreachable("timed out")


class Helpers:
    """The other members, which all give the same response."""

    def __init__(self):
        self.response = asyncio.get_running_loop().create_future()
        self.calls = 0

    async def call(self, member_id, kind, payload, timeout_s):
        self.calls += 1
        return await asyncio.shield(self.response)


async def fail_once(scene, target="web", error=TIMED_OUT, level=MEMBER_CALLS, **thresholds):
    await form_cluster(scene, "n1", "n2", "n3", "n4", "n5")
    await scene.registry.write(LevelRaise(level))
    helpers = scene.consensus.member_calls = Helpers()
    await scene.web(http_check(target, 1, "passing", **thresholds))
    await scene.at(0)
    await scene.at(1)
    scene.answers[target] = error
    assert [target] == await scene.at(2)
    return helpers


@pytest.mark.parametrize(
    ("response", "status", "is_blamed"),
    [
        (["passing", "ok"], "passing", True),
        (["critical", "refused"], "critical", True),
        ([], "critical", False),
        (None, "passing", False),
    ],
)
@async_test(run)
async def test_the_helpers_decide(scene, *, response, status, is_blamed):
    helpers = await fail_once(scene)
    helpers.response.set_result(response)
    await scene.settle()
    assert status == scene.check("n1", "web").status
    assert is_blamed == bool(scene.prober.unreachable)
    scene.answers.clear()
    await scene.at(4)
    assert not scene.prober.unreachable


@pytest.mark.parametrize(
    "case", [{"error": ProbeFailed("refused")}, {"target": "http://localhost/"}, {"level": MEMBER_CALLS - 1}]
)
@async_test(run)
async def test_failures_that_get_no_second_opinion(scene, *, case):
    helpers = await fail_once(scene, **case)
    assert 0 == helpers.calls
    assert "critical" == scene.check("n1", case.get("target", "web")).status


@async_test(run)
async def test_failures_of_a_dead_host_share_indirect_probes(scene):
    helpers = await fail_once(scene, failures_before_critical=3)
    await scene.at(3)
    await scene.at(4)
    helpers.response.set_result([])
    await scene.settle()
    assert "critical" == scene.check("n1", "web").status
    await scene.at(5)
    assert HELPERS_MAX == helpers.calls
    await scene.at(5 + INDIRECT_PAUSE_S)
    assert 2 * HELPERS_MAX == helpers.calls


@async_test(run)
async def test_late_verdict_does_not_override_a_newer_success(scene):
    helpers = await fail_once(scene)
    scene.answers.clear()
    await scene.at(3)
    helpers.response.set_result([])
    await scene.settle()
    assert "passing" == scene.check("n1", "web").status


@pytest.mark.parametrize("code", [errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EPERM, errno.ECONNREFUSED])
async def test_only_a_refusal_shows_that_the_host_was_reached(code):
    async def connect(address):
        raise OSError(code, "")

    with pytest.raises(ProbeFailed) as failed:
        await dial(HostResolver(), "tcp", Address("127.0.0.1", 1), 60, connect)
    assert (code != errno.ECONNREFUSED) == isinstance(failed.value, TargetUnreachable)


@pytest.mark.parametrize("code", [errno.EHOSTUNREACH, errno.EPERM, errno.ECONNREFUSED])
async def test_udp_packet_that_a_firewall_stops_has_not_reached_the_host(code, monkeypatch):
    def send(self, data):
        raise OSError(code, "")

    probe = ProbeFactory(ProbeSettings()).make(Probe("udp", options={"UDP": "127.0.0.1:1"}))
    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "send", send)
        with pytest.raises(ProbeFailed) as failed:
            await probe()
    assert (code != errno.ECONNREFUSED) == isinstance(failed.value, TargetUnreachable)


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.parametrize(
    ("option", "scheme"),
    [("HTTP", "http://"), ("HTTP", "https://"), ("GRPC", ""), ("H2PING", ""), ("TCP", "")],
)
async def test_target_that_accepts_and_hangs_was_reached(option, scheme):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        target = f"{scheme}127.0.0.1:{silent.getsockname()[1]}"
        options = {option: target, "H2PingUseTLS": False, "TCPUseTLS": True, "TLSSkipVerify": True}
        with pytest.raises(ProbeFailed) as failed:
            await ProbeFactory(ProbeSettings()).make(Probe(option.lower(), timeout_s=0.5, options=options))()
    assert not isinstance(failed.value, TargetUnreachable)


@async_test(run)
async def test_second_helper_does_not_outvote_the_first(scene):
    helpers = await fail_once(scene, error=CheckOutcome("passing", "ok"))
    responses = [["critical", "hangs"], ["passing", "ok"]]

    async def call(*_):
        return responses.pop(0)

    helpers.call = call
    scene.answers["web"] = TIMED_OUT
    await scene.at(3)
    assert "critical" == scene.check("n1", "web").status


@pytest.mark.parametrize(
    ("target", "address", "source", "has_helpers"),
    [
        ("10.5.0.2", "member", "10.5.0.2", False),
        ("172.17.0.2", "172.17.0.2", "172.17.0.2", False),
        ("172.20.0.2", "172.20.0.2", "member", False),
        ("172.20.0.2", "172.20.0.2", "172.20.0.2", True),
        ("10.5.0.2", "10.5.0.2", "member", True),
    ],
)
@async_test(run)
async def test_containers_of_a_member_get_no_second_opinion(scene, *, target, address, source, has_helpers):
    helpers = await fail_once(scene, error=ProbeFailed("refused"))
    member = scene.registry.state.catalog.host("n1").node.address
    extra = {SOURCE: source.replace("member", member)}
    service = Service("n1", "app", "app", address=address.replace("member", member), extra=extra)
    probe = Probe("http", interval_s=1, options={"HTTP": target})
    await scene.register(
        "n1", Check("n1", "app", "app", "passing", service_id="app", probe=probe), service=service
    )
    scene.answers[target] = TIMED_OUT
    await scene.at(3)
    await scene.at(4)
    assert has_helpers == bool(helpers.calls)


@pytest.mark.parametrize("service_id", ["", "without-address"])
@async_test(run)
async def test_no_other_member_vouches_for_what_belongs_to_this_machine(scene, *, service_id):
    """The address of a container, for example, means another container on each machine."""
    helpers = await fail_once(scene, error=ProbeFailed("refused"))
    probe = Probe("http", interval_s=1, options={"HTTP": "container"})
    check = Check("n1", "own", "own", "passing", service_id=service_id, probe=probe)
    await scene.register("n1", check, service=Service("n1", "without-address", "app"))
    scene.answers["container"] = TIMED_OUT
    await scene.at(3)
    await scene.at(4)
    assert 0 == helpers.calls
    assert "critical" == scene.check("n1", "own").status


@async_test(run)
async def test_helper_waits_for_a_probe_that_passes_at_its_timeout(scene):
    """A UDP check does so if its target sends no reply."""

    async def probe_once(check):
        await asyncio.sleep(check.probe.timeout_s)
        return CheckOutcome("passing", "no refusal")

    await scene.web(http_check("web", timeout_s=0.01))
    helper = IndirectProbes(scene.registry, probe_once, concurrency=1)
    assert ["passing", "no refusal"] == await helper._serve(["n1", "web", 0])
