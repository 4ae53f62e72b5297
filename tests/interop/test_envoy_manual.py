"""The commands of the manual that need Envoy, or gRPC clients."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import Reader, blocks
from tests.interop.installed import CLIENTS, ENVOY, needs

pytestmark = [needs("envoy", "services"), pytest.mark.timeout(120)]


class EnvoyReader(Reader):
    """Gives Envoy free ports, and treats an error response as a failure."""

    def _here(self, code: str) -> str:
        code = re.sub(r"(envoy bootstrap)\)", r"\1 --listen 9001 --admin 9901)", code)
        code = code.replace("curl ", "curl --fail ").replace(
            "envoy --config", "envoy --use-dynamic-base-id --config"
        )
        return super()._here(code)


def test_sidecar_and_grpc_commands_of_the_manual_work(tmp_path: Path) -> None:
    reader = EnvoyReader(tmp_path, CLIENTS / "services" / "bin", ENVOY.parent)
    (tmp_path / "user").write_text("Ada")
    web = [
        sys.executable,
        "-m",
        "http.server",
        reader.port("5001"),
        "--bind",
        "127.0.0.1",
        "-d",
        str(tmp_path),
    ]
    with subprocess.Popen(web, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as user:
        try:
            for block in blocks("docs/traffic-routing.md"):
                if block.how.startswith("envoy") or block.how in ("", "background"):
                    reader.check(block)
        finally:
            reader.close()
            user.terminate()
