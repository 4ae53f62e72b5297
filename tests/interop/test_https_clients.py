"""curl, the `consul` command and py-consul over HTTPS, with and without client certificates."""

import os
import subprocess

import pytest

from tests.e2e.https_node import HttpsNode
from tests.interop.installed import CONSUL, needs, needs_program, python_of

PROGRAM = """
import sys, consul
port, ca, *pair = sys.argv[1:]
client = consul.Consul("localhost", int(port), scheme="https", verify=ca, cert=tuple(pair) or None)
print(client.kv.put("https/py", "x"))
"""


@pytest.fixture(scope="module")
def https(tmp_path_factory):
    """One node for all clients."""
    with HttpsNode(tmp_path_factory.mktemp("https")) as node:
        yield node


def _curl(https, ca, *pair):
    files = ["--cert", pair[0], "--key", pair[1]] if pair else []
    return [
        "curl",
        "-sS",
        "--cacert",
        ca,
        *files,
        "-XPUT",
        "-dx",
        f"https://localhost:{https.port}/v1/kv/https/curl",
    ]


def _consul(https, ca, *pair):
    files = [f"-client-cert={pair[0]}", f"-client-key={pair[1]}"] if pair else []
    address = f"-http-addr=https://localhost:{https.port}"
    return [str(CONSUL), "kv", "put", address, f"-ca-file={ca}", *files, "https/consul", "x"]


def _py_consul(https, ca, *pair):
    return [str(python_of("py-consul")), "-c", PROGRAM, str(https.port), ca, *pair]


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(_curl, marks=needs_program("curl")),
        pytest.param(_consul, marks=needs("consul")),
        pytest.param(_py_consul, marks=needs("py-consul")),
    ],
)
def test_consul_clients_work_over_https_and_mutual_tls(https, command, tmp_path):
    """Requiring client certificates takes no restart."""

    def is_served(*files):
        done = subprocess.run(
            command(https, *map(str, files)),
            env={"PATH": os.environ["PATH"]},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        return done.returncode == 0 and ("true" in done.stdout.lower() or "Success!" in done.stdout)

    stranger = type(https.authority)(tmp_path, "stranger")
    assert is_served(https.ca)
    assert not is_served(stranger.files.certificate)
    https.configure(tls_client_ca_file=https.ca)
    https.reload()
    try:
        assert is_served(https.ca, *https.authority.issue("client"))
        assert not is_served(https.ca)
        assert not is_served(https.ca, *stranger.issue("client"))
    finally:
        https.configure()
        https.reload()
