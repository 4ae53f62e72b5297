"""Process-wide services: logging, metrics, port checks, garbage collection and event loop scheduling."""

SYNC_SERVICE = (
    "raftreg-sync"  # registered by `raftreg kubernetes sync`; doctor and the metrics report its checks
)
