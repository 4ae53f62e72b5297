"""Upgrading a cluster from the previous release and enabling ACLs, under load."""

from pathlib import Path

import pytest

from tests.e2e.cluster import Cluster
from tests.e2e.enabling_acls import close
from tests.e2e.test_upgrading import FORMER, as_release


@pytest.mark.safety
def test_cluster_is_upgraded_and_acls_are_enabled_under_load(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        figures = close(
            cluster, lambda node: as_release(node, FORMER), lambda node: as_release(node, None), 2
        )
    assert figures["requests without an error"] > 100
