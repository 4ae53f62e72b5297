"""The HTTP routes of the mesh, which `raftreg.api.routes` adds to its table."""

from typing import Any, Final

from raftreg.api.endpoints.unsupported import MESH

# The other arguments of `Route`, by path.
PATHS: Final[dict[str, dict[str, Any]]] = {
    "/v1/connect/{path...}": {"guard": "open", "methods": MESH},
    "/v1/agent/connect/{path...}": {"guard": "open", "methods": MESH},
}
