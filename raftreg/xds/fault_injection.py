"""Fault injection: KV keys that specify delays and aborts for requests to a service.

A session holds each key and deletes it on expiry. Because every new leader restarts a session's TTL, the value also has
its own end time.
"""

import json
import math
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

from raftreg.formats.durations import format_duration, parse_duration
from raftreg.model import FAULTS, KVEntry
from raftreg.structs import FrozenStruct
from raftreg.xds.envoy import duration
from raftreg.xds.validation import DURATION_S_MAX, DURATION_S_MIN

STATUSES: Final = range(200, 600)  # the range that Envoy accepts
_MILLIONTHS: Final = 10_000  # per percent
_VALUE_BYTES_MAX: Final = 1024
_UNTIL_MAX: Final = 253_402_300_799  # the last second of the year 9999


class Fault(FrozenStruct, frozen=True):
    """A delay or abort applied to `percent` of the requests until the Unix time `until`."""

    delay_s: float
    abort: int  # HTTP status to return; 0 forwards the request
    percent: float
    until: float

    def json(self) -> dict[str, object]:
        """Return the JSON form used in KV values and API responses."""
        return {
            "Delay": format_duration(self.delay_s) if self.delay_s else "",
            "Abort": self.abort,
            "Percent": self.percent,
            "Until": datetime.fromtimestamp(self.until, UTC).isoformat(timespec="milliseconds")[:-6] + "Z",
        }

    def filter_fields(self) -> dict[str, object]:
        percentage = {"numerator": round(self.percent * _MILLIONTHS), "denominator": "MILLION"}
        fields: dict[str, object] = {}
        if self.delay_s:
            fields["delay"] = {"fixed_delay": duration(self.delay_s), "percentage": percentage}
        if self.abort:
            fields["abort"] = {"http_status": self.abort, "percentage": percentage}
        return fields


def parse_fault(value: bytes) -> Fault | None:
    """Parse a KV value as a fault. Return None if it is invalid."""
    if len(value) > _VALUE_BYTES_MAX:
        return None
    try:
        given: Mapping[str, Any] = json.loads(value)
        fault = Fault(
            parse_duration(given["Delay"]) if given.get("Delay") else 0.0,
            int(given.get("Abort") or 0),
            float(given.get("Percent", 100)),
            datetime.fromisoformat(given["Until"]).timestamp(),
        )
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
        return None
    is_valid = (
        0 < fault.percent <= 100
        and (not fault.delay_s or DURATION_S_MIN <= fault.delay_s <= DURATION_S_MAX)
        and (not fault.abort or fault.abort in STATUSES)
        and 0 <= fault.until <= _UNTIL_MAX
    )
    return fault if is_valid else None


def faults_at(entries: Iterable[KVEntry], now: float) -> tuple[dict[str, Fault], float]:
    """Return the active faults by lowercased service name, and the time at which the first expires."""
    found = {entry.key.removeprefix(FAULTS).lower(): parse_fault(entry.value) for entry in entries}
    faults = {name: fault for name, fault in found.items() if fault is not None and fault.until > now}
    return faults, min((fault.until for fault in faults.values()), default=math.inf)
