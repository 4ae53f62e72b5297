"""The Python programs in the client's manual."""

from tests.docs.pages import Block, blocks

PAGE = "docs/client.md"


def programs() -> list[Block]:
    return [block for block in blocks(PAGE) if block.language == "python"]
