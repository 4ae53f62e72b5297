"""Chooses the queue of a request (see `runtime.request_queues`) from its first bytes."""

import re
from collections.abc import Callable
from typing import Final

from raftreg.http.go_compat import STREAMING_PATHS
from raftreg.http.message import decode_percent

SHEDDABLE: Final = ("cached", "expensive", "read")
# Operators must be able to observe an overloaded node.
_MONITORING: Final = (
    "metrics|v1/(?:status/|operator/|agent/(?:self|metrics|members)|raftreg/(?:status|doctor))"
)
# What Consul's clients read to take, monitor and release a lock or a semaphore. They give it up after a 503.
_LOCK_READS: Final = (
    r"/v1/session/info/|/v1/kv/(?:[^ ?]*\.lock[ ?]|[^ ?]*+(?:\?|\?[^ ]*?&)(?:consistent|wait=))"
)
_KEY_READ: Final = re.compile(rb"GET /v1/kv/([^ ?]+)")
_SEMAPHORE_MONITOR: Final = re.compile(rb"GET /v1/kv/[^ ?]*\?(?=[^ ]*consistent)[^ ]*recurse")
_KINDS: Final = {
    "heartbeat": r"PUT /(?:v1/agent/check/(?:pass|warn|fail|update)/|v1/session/renew/|eureka/"
    r"|nacos/v[12]/ns/instance/beat)|POST /nacos/v3/client/ns/instance|GET /(?:livez|readyz)",
    "other": rf"(?:PUT|POST|DELETE|PATCH|HEAD|OPTIONS) |GET /(?:{_MONITORING})",
    # Never shed: a watcher expects to wait, and Consul's clients give up a lock when its query fails.
    "blocking": rf"GET (?:{'|'.join(STREAMING_PATHS)}|{_LOCK_READS}|[^ ?]*+\?[^ ]*?(?:index|hash)=)",
    # These are handled one by one (see `api.admission`), and must wait where they can be shed.
    "expensive": r"GET (?:[^ ?]*+\?[^ ]*?matches|[^ ]{1025})",
    "read": "GET ",
}
_KIND: Final = re.compile("|".join(f"(?P<{kind}>{pattern})" for kind, pattern in _KINDS.items()).encode())


def kind_of(data: bytes) -> str | None:
    """Return the kind of the request that `data` begins, or None if it is the rest of one."""
    found = _KIND.match(data, 0, 8192)
    return None if found is None else found.lastgroup


def may_shed(data: bytes, is_locked: Callable[[str], bool]) -> bool:
    """Return whether the request that `data` begins may be rejected. Any read of a locked key may be its holder's."""
    return kind_of(data) in SHEDDABLE and not _reads_locked_key(data, is_locked)


def may_monitor_lock(data: bytes, is_locked: Callable[[str], bool]) -> bool:
    """Return whether the blocking query that `data` begins may come from the holder of a lock or a semaphore."""
    return _SEMAPHORE_MONITOR.match(data, 0, 8192) is not None or _reads_locked_key(data, is_locked)


def _reads_locked_key(data: bytes, is_locked: Callable[[str], bool]) -> bool:
    key_read = _KEY_READ.match(data, 0, 8192)
    return key_read is not None and is_locked(decode_percent(key_read[1].decode("utf-8", "surrogateescape")))
