"""Reports the services that a sidecar can no longer call, because ACLs now hide them from its token."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final
from urllib.parse import unquote

from raftreg.cli.common import output
from raftreg.cli.common.transport import Client, CommandFailed
from raftreg.cli.mesh.envoy_health import ENDPOINTS, Statistics

_REQUESTS_MAX: Final = 20  # per observation, so that the supervision of Envoy goes on


class HiddenUpstreams:
    """To Envoy, a hidden service looks like one without instances. Only the nodes know the difference."""

    def __init__(self, service: str, is_hidden: Callable[[str], bool]) -> None:
        """`is_hidden` asks the nodes about an upstream. It raises CommandFailed."""
        self._service = service
        self._is_hidden = is_hidden
        self._expected: set[str] = set()  # had endpoints, and were not asked about since
        self._hidden: set[str] = set()

    def observe(self, statistics: Statistics) -> None:
        reachable = _services_with_endpoints(statistics)
        self._expected |= reachable
        if returned := sorted(self._hidden & reachable):
            self._hidden -= reachable
            output.warn(f"The sidecar of {self._service} has recovered its route to {', '.join(returned)}.")
        lost = []
        # The next observation asks again, and the supervisor reports an outage that lasts.
        with suppress(CommandFailed):
            for upstream in sorted(self._expected - reachable)[:_REQUESTS_MAX]:
                if self._is_hidden(upstream):
                    lost.append(upstream)
                self._expected.remove(upstream)
        if lost:
            self._hidden.update(lost)
            output.warn(
                f"The sidecar of {self._service} has lost its route to {', '.join(lost)}, which ACLs now hide. "
                "Its token needs service:read and node:read for what the program calls."
            )


def acls_hide(client: Client, service: str) -> bool:
    response = client.call("GET", f"/v1/health/service/{service}", warns=False)
    return "x-consul-results-filtered-by-acls" in response.headers


def _services_with_endpoints(statistics: Statistics) -> set[str]:
    clusters = (
        name.removeprefix("cluster.").removesuffix(ENDPOINTS)
        for name, count in statistics.items()
        if count and name.endswith(ENDPOINTS)
    )
    # The cluster of a subset is named SERVICE/SUBSET.
    return {unquote(cluster.partition("/")[0]) for cluster in clusters}
