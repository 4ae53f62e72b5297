"""Filter expressions, by which a client selects rows of an answer.

    Meta.env == prod and ("web" in Tags or Port != 80) and not Checks.Status == critical

What is guaranteed
    * For any text, `compile_filter` returns a `Filter` or raises `FilterError`, and nothing else.
    * Evaluation takes time linear in the size of the row for any expression, regular expressions included. It
      stops with `FilterLimitError` if one row costs too much.

What is not
    * This package knows no endpoint: the caller gives a `Struct` with the selectors and the kind of each.

One data flow: text -> tree (`syntax`) -> checked against the schema (`compiler`) -> predicate on a JSON-shaped row.

Spec: https://developer.hashicorp.com/consul/api-docs/features/filtering; regular expressions are RE2's
(https://github.com/google/re2/wiki/Syntax, without Unicode scripts).
"""

from raftreg.api.filter.compiler import Filter, compile_filter
from raftreg.api.filter.schema import BOOL, INT, STRING, Kind, ListField, MapField, Struct
from raftreg.api.filter.syntax import FILTER_REFUSED, FilterError, FilterLimitError, FilterSyntaxError

__all__ = [
    "BOOL",
    "FILTER_REFUSED",
    "INT",
    "STRING",
    "Filter",
    "FilterError",
    "FilterLimitError",
    "FilterSyntaxError",
    "Kind",
    "ListField",
    "MapField",
    "Struct",
    "compile_filter",
]
