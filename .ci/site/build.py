"""Builds the documentation site from the repository's Markdown files: `python .ci/site/build.py DIRECTORY`.

The site has the layout of the repository, so relative links between pages work unchanged. A link to anything else,
such as sample code or a directory, leads to a generated page that shows it, as on a repository host.
"""

import argparse
import posixpath
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
_PAGE_PATTERNS = ("*.md", "docs/**/*.md")
_IMAGE_SUFFIXES = (".png", ".svg")
_BUILD_OUTPUT = ("__pycache__", "target")

# These patterns match code first, so that text in it which looks like a link or a heading is left alone.
_CODE_BLOCK = r"^```(?s:.*?)^```$"
_LINK = re.compile(rf"{_CODE_BLOCK}|`[^`\n]+`|\]\((?P<target>[^):#\s]+)(?P<anchor>#[^)\s]+)?\)", re.MULTILINE)
_HEADING = re.compile(rf"{_CODE_BLOCK}|^#+ (?P<heading>.+)$", re.MULTILINE)
_TEST_COMMENT = re.compile(rf"(?P<code>{_CODE_BLOCK})|^<!-- test: (?s:.*?)-->$", re.MULTILINE)


def main() -> None:
    parser = argparse.ArgumentParser(description="Build the documentation site. Any warning is an error.")
    parser.add_argument("directory", type=Path, help="where to write the site")
    output = parser.parse_args().directory
    with tempfile.TemporaryDirectory() as temporary:
        project = Path(temporary)
        _collect_pages(project / "pages")
        shutil.copy(HERE / "site.css", project / "pages")
        shutil.copy(HERE / "mkdocs.yml", project)
        build = subprocess.run(
            [sys.executable, "-m", "zensical", "build", "--strict"], cwd=project, check=False
        )
        if build.returncode != 0:
            sys.exit("The site was not built. Fix the problems above.")
        shutil.copytree(project / "site", output, dirs_exist_ok=True)


def _collect_pages(pages: Path) -> None:
    """Write the manual to `pages`, with everything that can be reached from it by links."""
    pending = [path for pattern in _PAGE_PATTERNS for path in ROOT.glob(pattern)]
    while pending:
        source = pending.pop()
        name = _name_in_site(source)
        copy = pages / name
        if copy.exists():
            continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix in _IMAGE_SUFFIXES:
            shutil.copy(source, copy)
            continue
        markdown, linked = _redirect_links(_markdown_of(source), posixpath.dirname(name))
        copy.write_text(markdown, encoding="utf-8")
        pending += linked


def _name_in_site(path: Path) -> str:
    name = path.relative_to(ROOT).as_posix()
    if path.suffix in (".md", *_IMAGE_SUFFIXES):
        return name
    return f"{name}.md"


def _markdown_of(path: Path) -> str:
    """Return the text of a page, a directory as a list of links, or any other file as a code block."""
    if path.suffix == ".md":
        markdown = _without_test_comments(path.read_text(encoding="utf-8"))
        return _with_github_anchors(_with_plain_pipes(markdown))
    # Searches should find the manual, not the sample code.
    name = path.relative_to(ROOT).as_posix()
    head = f"---\ntitle: {name}\nsearch:\n  exclude: true\n---\n# `{name}`\n\n"
    if path.is_dir():
        children = sorted(child.name for child in path.iterdir())
        shown = [child for child in children if not child.startswith(".") and child not in _BUILD_OUTPUT]
        return head + "".join(f"- [`{child}`]({path.name}/{child})\n" for child in shown)
    language = path.suffix.removeprefix(".")
    return f"{head}```{language}\n{path.read_text(encoding='utf-8').rstrip()}\n```\n"


def _without_test_comments(markdown: str) -> str:
    """Remove the instructions for tests/docs, whose hidden commands the generator could mistake for Markdown."""
    return _TEST_COMMENT.sub(lambda found: found["code"] or "", markdown)


def _with_plain_pipes(markdown: str) -> str:
    """Unescape the pipes in the code of table cells. GitHub needs their backslash, but the site would show it."""

    def unescape(row: re.Match[str]) -> str:
        return re.sub(r"`[^`]+`", lambda code: code[0].replace(r"\|", "|"), row[0])

    return re.sub(r"^\|.*", unescape, markdown, flags=re.MULTILINE)


def _with_github_anchors(markdown: str) -> str:
    """Give each heading the anchor that GitHub does: `added`, then `added-1` if the heading is repeated."""
    counts: Counter[str] = Counter()

    def add_anchor(found: re.Match[str]) -> str:
        if found["heading"] is None:
            return found[0]
        anchor = re.sub(r"[^\w\- ]", "", found["heading"].lower()).replace(" ", "-")
        suffix = f"-{counts[anchor]}" if counts[anchor] else ""
        counts[anchor] += 1
        return f"{found[0]} {{#{anchor}{suffix}}}"

    return _HEADING.sub(add_anchor, markdown)


def _redirect_links(markdown: str, directory: str) -> tuple[str, list[Path]]:
    """Point the relative links of a page in `directory` at the site's files. Also return the paths that they name."""
    linked = []

    def redirect(found: re.Match[str]) -> str:
        if found["target"] is None:
            return found[0]
        path = (ROOT / directory / found["target"]).resolve()
        if not path.exists():
            sys.exit(f"A page in {ROOT / directory} links to {found['target']}, which does not exist.")
        linked.append(path)
        target = posixpath.relpath(_name_in_site(path), directory or ".")
        return f"]({target}{found['anchor'] or ''})"

    return _LINK.sub(redirect, markdown), linked


if __name__ == "__main__":
    main()
