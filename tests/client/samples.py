"""Turns the manual's code samples into sync and async modules."""

import re
import textwrap

from tests.docs.pages import blocks

PAGE = "docs/client.md"
_MARK = "skip: tests/client/test_samples.py"
# What samples use and do not define.
_PREAMBLE = '''"""A sample."""

from dataclasses import dataclass

from raftreg.client import *  # noqa: F403
from raftreg.client import AsyncClient, Client, weighted

called: list[str] = []


async def call(url: object) -> None:
    """Stands for the work of the program."""
    called.append(str(url))


@dataclass
class Limits:
    """Settings of a program."""

    requests: int = 10


index = 1


async def serve() -> None:
    """Stands for the program itself."""


'''


def samples() -> list[str]:
    """The code of each."""
    return [block.code for block in blocks(PAGE) if block.how.startswith(_MARK)]


def programs() -> list[str]:
    """The complete programs, which tests/docs runs."""
    return [block.code for block in blocks(PAGE) if re.search(r"^from raftreg", block.code, re.MULTILINE)]


def module(code: str) -> str:
    """The text of a module with a function `sample`."""
    is_async = bool(re.search(r"\b(await|async)\b", code))
    kind, client = ("async def", "AsyncClient") if is_async else ("def", "Client")
    body = textwrap.indent(code, "    ")
    return f"{_PREAMBLE}{kind} sample(registry: {client}) -> None:\n{body}"


def without_await(text: str) -> str:
    """The same module for programs without an event loop."""
    return re.sub(r"\b(async|await) ", "", text).replace("AsyncClient", "Client")
