"""A node with the mesh enabled, whose clock a test can move."""

import subprocess

from cryptography import x509

from raftreg.clock import SystemClock
from raftreg.state.commands import LevelRaise
from raftreg.versions import LEVEL_MAX

CONFIGURATION = "/v1/connect/ca/configuration"
ROOTS = "/v1/connect/ca/roots"
LEAF = "/v1/agent/connect/ca/leaf/"
ROTATE = "/v1/raftreg/mesh/rotate"


class ShiftedClock(SystemClock):
    shift_s = 0.0

    def wall(self):
        return super().wall() + self.shift_s


async def enable(node, **config) -> ShiftedClock:
    clock = node.registry.clock.local = ShiftedClock()
    await node.registry.write(LevelRaise(LEVEL_MAX))
    reply = await node.put(CONFIGURATION, {"Provider": "consul", "Config": config})
    assert reply.status == 200, reply
    return clock


def certificate(pem: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pem.encode())


def openssl_accepts(directory, roots: str, chain: str, *options: str) -> bool:
    (directory / "roots.pem").write_text(roots)
    (directory / "chain.pem").write_text(chain)
    command = ["openssl", "verify", "-x509_strict", "-CAfile", "roots.pem", "-untrusted", "chain.pem"]
    return (
        subprocess.run([*command, *options, "chain.pem"], cwd=directory, capture_output=True).returncode == 0
    )
