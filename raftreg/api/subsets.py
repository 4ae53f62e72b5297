"""Evaluates the filters of a service-resolver's subsets, as those of /v1/health/service."""

from collections.abc import Callable

from raftreg.api.filter import Filter, FilterError, compile_filter, selectors
from raftreg.api.schema.views import health_json
from raftreg.model.instances import Instance
from raftreg.runtime.caches import bounded_cache


# A compiled regular expression takes about as much memory as a filter of 2,000 characters.
@bounded_cache(1024, 1024 * 1024, lambda text: len(text) + 2000 * text.count("matches"))
def _compiled(text: str) -> Filter | None:
    try:
        return compile_filter(text, selectors.HEALTH, is_stored=True)
    except FilterError:
        return None


def choose(text: str) -> Callable[[Instance], bool]:
    """Return whether the filter selects an instance. A malformed one selects none."""
    wanted = _compiled(text)

    def is_wanted(instance: Instance) -> bool:
        try:
            return wanted is not None and wanted.matches(health_json(*instance, ""))
        except FilterError:  # too expensive for this instance
            return False

    return is_wanted


def is_filter(text: str) -> bool:
    """Return whether the text is a filter that can select instances."""
    return _compiled(text) is not None
