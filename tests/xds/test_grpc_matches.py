"""The default retries of gRPC clients apply to the reads that a route matches, and to nothing else."""

import re

import pytest

from raftreg.xds.grpc_matches import reads_of

READS = {"/a.B/Get", "/a.B/GetUser", "/a.B/ListUsers", "/a.Bc/Get", "/aXB/Get", "/x.Y/Count"}
PATHS = READS | {"/a.B/Put", "/a.B/Generate", "/a.B/PutGet", "/x.Y/Put", "/Get.Y/Put"}


def matched(match):
    """The paths that a match selects."""
    if match is None:
        return set()
    if "safe_regex" in match:
        return {path for path in PATHS if re.fullmatch(match["safe_regex"]["regex"], path)}
    return {path for path in PATHS if path == match.get("path") or path.startswith(match.get("prefix", "-"))}


@pytest.mark.parametrize(
    "match",
    [
        *({"prefix": text} for text in ("/", "/a.B", "/a.B/", "/a.B/Ge", "/a.B/GetU", "/a.B/P", "/a/b/")),
        *({"path": text} for text in ("/a.B/Get", "/a.B/Put")),
        *({"safe_regex": {"regex": text}} for text in (".*", r"/a\.B/.*", "/(a.B|x.Y)/[^/]+", "/a.B/Get.*")),
    ],
    ids=str,
)
def test_exactly_the_reads_of_a_route_are_retried(match):
    """For every prefix and path, and for the usual expressions."""
    assert matched(match) & READS == matched(reads_of(match))


@pytest.mark.parametrize(
    "regex", ["/a.B/Put|/x.Y/.*", "/a.B/Put|/x.Y/Get", "[(]|/a.B/Put|[)]/.*", ".*/Get.*", ".*"]
)
def test_no_expression_makes_a_write_retried(regex):
    """It might take effect twice."""
    assert matched(reads_of({"safe_regex": {"regex": regex}})) <= READS
