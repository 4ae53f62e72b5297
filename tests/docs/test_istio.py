"""Validates the manual's Istio manifests against Istio's schemas."""

import subprocess

import pytest

from tests.docs.pages import blocks
from tests.interop.installed import CLIENTS, ROOT, needs, needs_program

pytestmark = pytest.mark.slow

JUDGE = ROOT / "tests" / "interop" / "judge_istio.mjs"


@needs("istio")
@needs_program("node")
def test_manifests_match_istios_schemas():
    manifests = "---\n".join(
        block.code for block in blocks("docs/traffic-routing.md") if block.language == "yaml"
    )
    command = ["node", "--input-type=module", "--eval", JUDGE.read_text(encoding="utf-8")]
    judged = subprocess.run(
        command, input=manifests, cwd=CLIENTS / "istio", capture_output=True, text=True, check=False
    )
    assert (0, "VirtualService\nDestinationRule\n") == (judged.returncode, judged.stdout), judged.stderr
