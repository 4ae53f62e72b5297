"""A service identity has two names, and a deny covers both."""

import pytest

from raftreg.mesh.names import is_allowed
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.mesh.harness import LEAF, enable
from tests.xds.test_identity import configure

CALLER = "Tool-sidecar-proxy"


@pytest.mark.parametrize(
    ("verdicts", "expected"),
    [
        ({"tool": False, "*": True}, False),
        ({"other": False, "*": True}, True),
        ({"tool": True}, False),
        ({"tool": False, "tool-sidecar-proxy": True}, True),
    ],
)
@async_test(run)
async def test_a_wildcard_does_not_allow_the_sidecar_of_a_denied_service(node, *, verdicts, expected):
    await enable(node)
    sources = [{"Name": name, "Action": "allow" if allows else "deny"} for name, allows in verdicts.items()]
    await configure(node, "intentions", Sources=sources)
    call = {"Target": "db", "ClientCertURI": (await node.get(LEAF + CALLER)).json["ServiceURI"]}
    assert expected == (await node.call("POST", "/v1/agent/connect/authorize", call)).json["Authorized"]
    assert expected == is_allowed(verdicts, CALLER)
