"""Faults to inject: keys that say how requests to a service are to fail, and until when.

A session holds the key and deletes it. Each new leader gives a session one more whole TTL, so the key has its end too.
"""

import json
import math
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

from raftreg.durations import format_duration, parse_duration
from raftreg.model import FAULTS, KVEntry
from raftreg.structs import FrozenStruct
from raftreg.xds.pieces import duration
from raftreg.xds.validation import DURATION_S_MAX, DURATION_S_MIN

STATUSES: Final = range(200, 600)  # that Envoy accepts
_MILLIONTHS: Final = 10_000  # in a per cent
_VALUE_BYTES_MAX: Final = 1024
_UNTIL_MAX: Final = 253_402_300_799  # the last second of the year 9999


class Fault(FrozenStruct, frozen=True):
    """What happens to `percent` of the requests until `until`, in seconds since the Unix epoch."""

    delay_s: float
    abort: int  # status of the answer, 0 to pass the request on
    percent: float
    until: float

    def json(self) -> dict[str, object]:
        """Return the fault as keys and answers have it."""
        return {
            "Delay": format_duration(self.delay_s) if self.delay_s else "",
            "Abort": self.abort,
            "Percent": self.percent,
            "Until": datetime.fromtimestamp(self.until, UTC).isoformat(timespec="milliseconds")[:-6] + "Z",
        }

    def filter_fields(self) -> dict[str, object]:
        """Return the fields of Envoy's fault filter."""
        percentage = {"numerator": round(self.percent * _MILLIONTHS), "denominator": "MILLION"}
        fields: dict[str, object] = {}
        if self.delay_s:
            fields["delay"] = {"fixed_delay": duration(self.delay_s), "percentage": percentage}
        if self.abort:
            fields["abort"] = {"http_status": self.abort, "percentage": percentage}
        return fields


def parse_fault(value: bytes) -> Fault | None:
    """Return the fault in the value of a key, or None if it is none."""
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
    """Return the faults that hold now, by service in lower case, and the time at which the first of them ends."""
    found = {entry.key.removeprefix(FAULTS).lower(): parse_fault(entry.value) for entry in entries}
    faults = {name: fault for name, fault in found.items() if fault is not None and fault.until > now}
    return faults, min((fault.until for fault in faults.values()), default=math.inf)
