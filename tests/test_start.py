"""Modules that must not be imported at startup, because they slow down a restart."""

import json
import os
import subprocess
import sys

AGENT = """
import json, sys
import raftreg.cli, raftreg.cli.agent_fast_start, raftreg.server.node, raftreg.consensus.node
print(json.dumps(sorted(sys.modules)))
"""
# The other commands of `raftreg` bring click and the verifier. The metrics text format is loaded by the first scrape.
NEEDLESS = {
    "aiohttp.web",
    "argparse",
    "click",
    "difflib",
    "h2",
    "http.server",
    "jwt",
    "matplotlib",
    "prometheus_client",
    "raftreg.bench",
    "raftreg.cli.transport",
    "raftreg.cli.verify",
    "raftreg.formats.hcl",
    "raftreg.tracing.exporter",
    "raftreg.verify",
    "re2",
    "statistics",
    "tarfile",
    "tomllib",
}
COMMAND = """
import json, sys
import raftreg.cli, raftreg.cli.kv
print(json.dumps(sorted(sys.modules)))
"""
EMBEDDED = """
import raftreg.server.node, raftreg.consensus.node
import aiohttp, attr, pysyncobj.encryptor
assert "ClientSession" in vars(aiohttp) and "define" in vars(attr)
assert pysyncobj.encryptor.HAS_CRYPTO
"""


def _python(code: str) -> str:
    ran = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={"PYTHONPATH": os.pathsep.join(sys.path)},
    )
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def test_node_starts_without_client_only_modules() -> None:
    assert set() == NEEDLESS & set(json.loads(_python(AGENT)))


def test_a_command_starts_without_aiohttp() -> None:
    """Importing aiohttp takes longer than running `raftreg kv get`."""
    loaded = set(json.loads(_python(COMMAND)))
    assert "raftreg.client.failover" in loaded
    assert set() == {"aiohttp", "asyncio", "logging"} & loaded


def test_a_node_does_not_change_how_other_packages_are_imported() -> None:
    """A program that embeds a node gets complete packages, not lazy stand-ins."""
    assert "" == _python(EMBEDDED)
