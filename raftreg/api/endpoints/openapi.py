"""GET /v1/raftreg/openapi.json: serves `raftreg/api/openapi.yaml` as JSON."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.responses import json_response
from raftreg.http.message import Request, Response

_SOURCE: Final = Path(__file__).resolve().parents[1] / "openapi.yaml"
# With one thread, concurrent first requests share one parse, and do not occupy the default executor.
_PARSER: Final = ThreadPoolExecutor(1, "openapi")


async def get_document(context: ApiContext, request: Request) -> Response:
    document = await asyncio.get_running_loop().run_in_executor(_PARSER, _load)
    return json_response(document, pretty="pretty" in request.query)


@cache
def _load() -> object:
    import yaml  # deferred for faster startup

    # Unlike libyaml, the Python parser releases the GIL while it runs.
    return yaml.safe_load(_SOURCE.read_bytes())
