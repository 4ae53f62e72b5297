"""The HTTP handlers of the mesh."""

# The route table imports these handlers, so it must start loading before any of them.
import raftreg.api  # noqa: F401
