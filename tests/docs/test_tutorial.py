"""The tutorial quotes the example as it is."""

import re

from tests.docs.pages import ROOT, blocks


def _without_indentation(code):
    return re.sub(r"^ +", "", code, flags=re.MULTILINE)


def test_excerpts_are_in_the_example():
    excerpts = [block for block in blocks("docs/tutorial.md") if block.how.startswith("skip: from ")]
    assert excerpts
    for block in excerpts:
        source = (ROOT / "cluster/services/shop" / block.how.removeprefix("skip: from ")).read_text("utf-8")
        for part in block.code.split("...\n"):
            assert _without_indentation(part).strip() in _without_indentation(source)
