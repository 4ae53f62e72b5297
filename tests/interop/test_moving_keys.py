"""Keys survive `raftreg kv export` to `consul kv import`, and the reverse."""

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from tests.e2e.cluster import Cluster
from tests.interop.installed import CONSUL, needs

pytestmark = needs("consul")
RAFTREG = (sys.executable, "-m", "raftreg")
STORE = {
    "move/empty": b"",
    "move/text": "w\u00e4rt\r\n".encode(),
    "move/bytes": bytes(range(256)),
    "move/large": b"\0" * 500_000,
    "move/a b&c<d>%2F": b"1",
    "move/\u4e2d\u6587/\U0001f600": b"2",
    "move/folder/": b"",
}


def run(cluster: Cluster, program: tuple[str, ...], *words: str, given: bytes = b"") -> bytes:
    """Run a command against the cluster, assert success, and return its output."""
    environ = {"PATH": os.environ["PATH"], "PYTHONPATH": os.pathsep.join(sys.path)}
    environ["CONSUL_HTTP_ADDR"] = f"127.0.0.1:{cluster['n2'].http}"
    ended = subprocess.run(
        [*program, *words], env=environ, input=given, capture_output=True, timeout=60, check=False
    )
    assert (0, b"") == (ended.returncode, ended.stderr)
    return ended.stdout


def kept(cluster: Cluster) -> list[tuple[Any, ...]]:
    """Keys, values and flags as the API shows them."""
    rows = cluster["n1"].get("/v1/kv/move/?recurse").json()
    return [(row["Key"], row["Value"], row["Flags"]) for row in rows]


@pytest.mark.parametrize("importer", ["raftreg", "consul"])
@pytest.mark.parametrize("exporter", ["raftreg", "consul"])
def test_exports_are_interchangeable_with_consul(trio: Cluster, exporter: str, importer: str) -> None:
    programs = {"raftreg": RAFTREG, "consul": (str(CONSUL),)}
    for number, (key, value) in enumerate(STORE.items()):
        run(trio, RAFTREG, "kv", "put", key, "-", "--flags", str(number << 50), given=value)
    before = kept(trio)
    assert len(STORE) == len(before)
    exported = run(trio, programs[exporter], "kv", "export", "move/")
    assert json.loads(exported) == json.loads(run(trio, RAFTREG, "kv", "export", "move/"))
    run(trio, RAFTREG, "kv", "delete", "move/", "--recurse")
    run(trio, programs[importer], "kv", "import", "-", given=exported)
    assert before == kept(trio)
    run(trio, RAFTREG, "kv", "delete", "move/", "--recurse")
