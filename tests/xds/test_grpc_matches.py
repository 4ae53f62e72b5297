"""The default retries of gRPC clients apply to the reads that a route matches, and to nothing else."""

import re

import pytest

from raftreg.xds.grpc_matches import reads_of

READS = {"/a.B/Get", "/a.B/GetUser", "/a.B/ListUsers", "/a.Bc/Get", "/aXB/Get", "/x.Y/Count"}
READ_METHODS = (
    "Check CheckInventory CheckOutput GetOrder GetAndroid GetV2 GetURL GetA ListUsersInGroup ReadRows"
)
WRITE_METHODS = """Checkout CheckOut CheckInGuest Checkpoint Listen Readmit Countersign CountDown GetOrCreate
    GetUserOrCreate FindAndModify FindOneAndUpdate ReadModifyWriteRow CheckAndMutateRow GetThenDelete"""
READS |= {f"/a.B/{method}" for method in READ_METHODS.split()}
WRITES = {f"/a.B/{method}" for method in WRITE_METHODS.split()}
PATHS = READS | WRITES | {"/a.B/Put", "/a.B/Generate", "/a.B/PutGet", "/x.Y/Put", "/Get.Y/Put"}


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
        *({"safe_regex": {"regex": text}} for text in ("/a.B/Check.+", "(?i)/a.b/.*", ".*/Checkout")),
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


def test_a_route_may_end_anywhere_in_a_name():
    for path in PATHS:
        for match in ({"path": path}, *({"prefix": path[: end + 1]} for end in range(len(path)))):
            assert matched(match) & READS == matched(reads_of(match)), match


def test_a_route_that_ignores_case_still_sees_words():
    retried = matched(reads_of({"prefix": "/A.b/check", "case_sensitive": False}))
    assert {"/a.B/Check", "/a.B/CheckInventory", "/a.B/CheckOutput"} == retried
