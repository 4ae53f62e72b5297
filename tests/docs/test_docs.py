"""The manual's commands and programs run, its links resolve, and its sample files parse."""

import json
import re
import tomllib

import pytest

from tests.docs.pages import PAGES, ROOT, TRANSLATIONS, Reader, blocks

# Translations need not run, because test_translations.py checks that they have the code of the English pages.
RUN = [
    page
    for page in PAGES
    if page not in TRANSLATIONS
    and any(block.language in ("sh", "python", "console") for block in blocks(page))
]
_LINK = re.compile(r"\]\((?!https?:)([^)#\s]*)(?:#([^)\s]+))?\)")


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("page", RUN)
def test_commands_and_programs_of_a_page_work(page, tmp_path):
    """In their order, as a reader types them, from a clone."""
    reader = Reader(tmp_path)
    try:
        for block in blocks(page):
            if not block.how.startswith(("skip: ", "envoy")):
                reader.check(block)
    finally:
        reader.close()


@pytest.mark.parametrize("page", PAGES)
def test_sample_files_of_a_page_parse(page):
    for block in blocks(page):
        if block.language == "toml":
            assert tomllib.loads(block.code)
        if block.language == "json":
            assert json.loads(block.code)
        assert re.fullmatch(r"|(envoy )?background|envoy|output|save [\w.]+|skip: \w.+", block.how)


@pytest.mark.parametrize("page", PAGES)
def test_links_of_a_page_resolve(page):
    for target, anchor in _LINK.findall((ROOT / page).read_text(encoding="utf-8")):
        path = (ROOT / page).parent / target if target else ROOT / page
        assert path.exists(), target
        if anchor:
            assert anchor in _anchors(path.read_text(encoding="utf-8")), f"{target}#{anchor}"


def test_paths_in_the_architecture_guide_exist():
    text = (ROOT / "docs/internals.md").read_text(encoding="utf-8")
    paths = re.findall(r"`(\w+/[\w/.]*|\w+\.py)`", text)
    assert paths
    assert [
        path for path in paths if not (ROOT / "raftreg" / path).exists() and not (ROOT / path).exists()
    ] == []


def _anchors(text):
    """Return the heading anchors as GitHub generates them."""
    text = re.sub(r"^```.*?^```$", "", text, flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}
