"""The option `--slow-clients`, and a cluster for each file of tests with real clients."""

from collections.abc import Iterator

import pytest

from tests.e2e.cluster import Cluster
from tests.web_server import WebServer


def pytest_addoption(parser: pytest.Parser) -> None:
    """The option is known only if the command line names this directory or a file in it."""
    parser.addoption("--slow-clients", action="store_true", help="also run the tests marked slow_client")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect slow clients instead of skipping them, so that a skip always means that something is missing."""
    if not config.getoption("--slow-clients", default=False):
        config.hook.pytest_deselected(
            items=[item for item in items if item.get_closest_marker("slow_client")]
        )
        items[:] = [item for item in items if not item.get_closest_marker("slow_client")]


@pytest.fixture(scope="module")
def trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes."""
    with Cluster(tmp_path_factory.mktemp("trio")) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def backends():
    """The ports of two web servers, each of which responds with its port."""
    with WebServer() as first, WebServer() as second:
        yield [first.port, second.port]
