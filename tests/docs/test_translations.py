"""Each Chinese page has the structure and the code of its English original, so that it cannot drift unnoticed."""

import re

import pytest

from tests.docs.pages import ROOT, TRANSLATIONS, blocks

_CODE = re.compile(r"^```.*?^```$", re.DOTALL | re.MULTILINE)
# The start of a heading, a code block, a table row or a list item.
_ELEMENT = re.compile(r"^(#+ |```|\| |- |\d+\. )", re.MULTILINE)


def _original(page):
    return page.replace("docs/zh/", "docs/")


def _sections(page):
    """Return the heading of each section, with its level and the kinds of its elements in their order."""
    text = _CODE.sub("```", (ROOT / page).read_text(encoding="utf-8"))
    sections = re.split(r"^(?=#+ )", text, flags=re.MULTILINE)[1:]
    return [(section.partition("\n")[0], _ELEMENT.findall(section)) for section in sections]


@pytest.mark.parametrize("page", TRANSLATIONS)
def test_a_translation_has_the_same_code(page):
    assert list(blocks(_original(page))) == list(blocks(page))


@pytest.mark.parametrize("page", TRANSLATIONS)
def test_a_translation_has_the_same_headings_tables_and_lists(page):
    for (heading, expected), (translated, found) in zip(
        _sections(_original(page)), _sections(page), strict=True
    ):
        assert expected == found, f"'{translated}' differs from '{heading}'"
