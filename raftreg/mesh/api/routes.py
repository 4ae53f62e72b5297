"""The HTTP routes of the mesh, which `raftreg.api.routes` adds to its table."""

from typing import Any, Final

from raftreg.api.endpoints.unsupported import MESH
from raftreg.http.body_limits import SMALL_BODY_MAX
from raftreg.mesh.api import ca

# The other arguments of `Route`, by path.
PATHS: Final[dict[str, dict[str, Any]]] = {
    "/v1/connect/ca/configuration": {
        "guard": "registry",
        "methods": {"GET": ca.get_configuration, "PUT": ca.put_configuration},
        "body_max": SMALL_BODY_MAX,
    },
    "/v1/connect/ca/roots": {"guard": "open", "methods": {"GET": ca.get_roots}},
    "/v1/agent/connect/ca/roots": {"guard": "open", "methods": {"GET": ca.get_roots}},
    "/v1/agent/connect/ca/leaf/{name...}": {"guard": "registry", "methods": {"GET": ca.get_leaf}},
    "/v1/raftreg/mesh/rotate": {
        "guard": "registry",
        "methods": {"POST": ca.post_rotate},
        "body_max": SMALL_BODY_MAX,
    },
    "/v1/connect/{path...}": {"guard": "open", "methods": MESH},
    "/v1/agent/connect/{path...}": {"guard": "open", "methods": MESH},
}
