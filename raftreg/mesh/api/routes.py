"""The HTTP routes of the mesh, which `raftreg.api.routes` adds to its table."""

from typing import Any, Final

from raftreg.api.endpoints.unsupported import MESH
from raftreg.http.body_limits import SMALL_BODY_MAX
from raftreg.mesh.api import ca, intentions
from raftreg.mesh.api.intentions import when_enabled

_INTENTIONS: Final = "/v1/connect/intentions"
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
    **{
        path: {
            "guard": "registry",
            "methods": methods,
            "body_max": SMALL_BODY_MAX,
            "filters": path == _INTENTIONS,
        }
        for path, methods in {
            _INTENTIONS: when_enabled(GET=intentions.get_list, POST=intentions.post),
            f"{_INTENTIONS}/match": when_enabled(GET=intentions.get_match),
            f"{_INTENTIONS}/check": when_enabled(GET=intentions.get_check),
            f"{_INTENTIONS}/exact": when_enabled(
                GET=intentions.get_exact, PUT=intentions.put_exact, DELETE=intentions.delete_exact
            ),
            f"{_INTENTIONS}/{{id...}}": when_enabled(
                GET=intentions.get_by_id, PUT=intentions.put_by_id, DELETE=intentions.delete_by_id
            ),
            "/v1/raftreg/mesh/mode/{name...}": when_enabled(PUT=intentions.put_mode),
            "/v1/agent/connect/authorize": when_enabled(POST=intentions.post_authorize),
        }.items()
    },
    "/v1/connect/{path...}": {"guard": "open", "methods": MESH},
    "/v1/agent/connect/{path...}": {"guard": "open", "methods": MESH},
}
