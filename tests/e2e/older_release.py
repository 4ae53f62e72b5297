"""`python -m tests.e2e.older_release` imitates a release that supports only feature level 1, or one extra level.

Like the first release, the older variant has no TLS and sends no levels or protocol versions in its hello.
"""

import os
from typing import Any

from raftreg import versions
from raftreg.cli import main
from raftreg.consensus.network.connection import Connection
from raftreg.consensus.network.connections import Connections
from raftreg.consensus.network.handshake import FEATURES, PROTOCOL, Hello
from raftreg.consensus.network.transport import TcpTransport

_encode = Hello.encode


def _encode_former(self: Hello) -> list[Any]:
    *fields, advertise = _encode(self)
    return [*fields, {key: text for key, text in advertise.items() if key not in (FEATURES, PROTOCOL)}]


async def _goes_plain(*_: object) -> bool:
    return True


if __name__ == "__main__":
    if os.environ["RELEASE"] == "former":
        versions.LEVEL_MAX = 1
        Hello.encode = _encode_former  # type: ignore[method-assign]
        Connections.accept = lambda *_: None  # type: ignore[method-assign]
        Connection._is_encryption_probe = lambda _: False  # type: ignore[method-assign]
        TcpTransport.goes_plain = _goes_plain  # type: ignore[method-assign]
    else:
        versions.LEVEL_MAX = int(os.environ["RELEASE"])
    main()
