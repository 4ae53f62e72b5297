"""Modules that must not be imported at startup, because they slow down a restart."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from raftreg.tls.derived_ca import CLIENTS, derived_ca

AGENT = """
import json, sys
import raftreg.cli, raftreg.cli.cluster.agent_fast_start, raftreg.server.node, raftreg.consensus.node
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
    "raftreg.cli.common.transport",
    "raftreg.cli.trials.verify",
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
import click
from raftreg.cli.root import raftreg as command
for word in {words!r}:
    command = command.get_command(click.Context(command), word)
assert command is not None
print(json.dumps(sorted(sys.modules)))
"""
NEEDLESS_FOR_SHORT_COMMANDS = {
    "aiohttp",
    "asyncio",
    "cryptography",
    "logging",
    "msgspec",
    "raftreg.cli.kv.changes",
    "raftreg.cli.kv.history",
    "shutil",
    "subprocess",
}
# Runs `raftreg agent` until the node has started, and reports what the process has loaded by then.
PLAIN_NODE = """
import gc, json, os, ssl, sys
import raftreg.cli, raftreg.runtime.startup

def report():
    contexts = [one for one in gc.get_objects() if type(one) is ssl.SSLContext]
    print(json.dumps({{
        "modules": sorted(sys.modules),
        "certificates": [context.cert_store_stats()["x509"] for context in contexts],
        "ca_file": os.environ["SSL_CERT_FILE"],
    }}), flush=True)
    os._exit(0)

raftreg.runtime.startup.load_later = lambda: (gc.unfreeze(), report())
os.environ["SSL_CERT_FILE"] = {ca_file!r}
sys.argv = ["raftreg", "agent", *{flags!r}]
raftreg.cli.main()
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


@pytest.mark.parametrize("command", ["kv get", "services list", "checks", "session list"])
def test_a_short_command_imports_only_what_it_needs(command: str) -> None:
    """Importing aiohttp alone takes longer than running `raftreg kv get`."""
    loaded = set(json.loads(_python(COMMAND.format(words=command.split()))))
    assert "raftreg.client.failover" in loaded
    assert set() == NEEDLESS_FOR_SHORT_COMMANDS & loaded


@pytest.mark.slow
def test_a_node_without_tls_loads_neither_cryptography_nor_ca_certificates(tmp_path: Path) -> None:
    ca_file = tmp_path / "system.pem"
    ca_file.write_bytes(derived_ca(bytes(32), CLIENTS).certificate.public_bytes(Encoding.PEM))
    with socket.create_server(("127.0.0.1", 0)) as free:
        raft = f"127.0.0.1:{free.getsockname()[1]}"
    flags = ["--node=a", f"--data-dir={tmp_path / 'data'}", f"--raft={raft}", f"--peers=a={raft}"]
    flags += ["--http=127.0.0.1:0", "--dns=off"]
    report = json.loads(_python(PLAIN_NODE.format(ca_file=str(ca_file), flags=flags)))
    assert "pysyncobj" in report["modules"]
    assert "cryptography" not in report["modules"]
    assert {0} == set(report["certificates"])
    assert str(ca_file) == report["ca_file"], "contexts that are built later need the variable"


def test_a_node_does_not_change_how_other_packages_are_imported() -> None:
    """A program that embeds a node gets complete packages, not lazy stand-ins."""
    assert "" == _python(EMBEDDED)
