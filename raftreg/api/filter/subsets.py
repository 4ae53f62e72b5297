"""Evaluates the subset filters of a service-resolver, with the selectors of /v1/health/service."""

from collections.abc import Callable

from raftreg.api.filter import Filter, FilterError, compile_filter, selectors
from raftreg.api.schema.encode import health_json
from raftreg.model.instances import Instance
from raftreg.runtime.lru_cache import bounded_cache


# A compiled regular expression takes about as much memory as a filter of 2,000 characters.
@bounded_cache(1024, 1024 * 1024, lambda text: len(text) + 2000 * text.count("matches"))
def _compile_filter(text: str) -> Filter | None:
    try:
        return compile_filter(text, selectors.HEALTH, is_stored=True)
    except FilterError:
        return None


def choose(text: str) -> Callable[[Instance], bool]:
    """Return a predicate for the instances that the filter selects. A malformed filter selects none."""
    predicate = _compile_filter(text)

    def matches(instance: Instance) -> bool:
        try:
            return predicate is not None and predicate.matches(health_json(*instance, ""))
        except FilterError:  # too expensive for this instance
            return False

    return matches


def filter_error(text: str) -> str | None:
    """Return why the filter is not valid for a new subset, or None."""
    try:
        compile_filter(text, selectors.HEALTH)
    except FilterError as error:
        return str(error)
    return None
