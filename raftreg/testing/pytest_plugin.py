"""Test clusters for pytest. pytest always loads this module, so its other imports are deferred."""

import os
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from raftreg.testing.cluster import ThrowAwayCluster

__all__ = ["raftreg_cluster", "raftreg_session_cluster"]

_OPTION = "raftreg_nodes"
_Urls = tuple[str, ...]


class _TestRun:
    """The clusters of one run of pytest, and the addresses that its tests probably do not mean to use."""

    def __init__(self) -> None:
        self.session_cluster: ThrowAwayCluster | None = None
        self.clusters: list[ThrowAwayCluster] = []
        self.shell = dict(os.environ)
        self.imported: set[_Urls] = set()  # of the clients that existed before the first test
        self._reported: set[_Urls] = set()

    def warn_of_stray_clients(self) -> None:
        """Warn once for each address. A client to which a test itself gives an address is left alone."""
        from raftreg.client.environment import node_urls
        from raftreg.errors import ConfigError

        suspects = set(self.imported)
        with suppress(ConfigError):  # No client can have an invalid address.
            suspects.add(node_urls(None, self.shell))
        test_urls = {url for cluster in self.clusters for url in cluster.addresses.split(",")}
        for urls in (suspects & _urls_of_clients()) - self._reported:
            if not test_urls.issuperset(urls):
                self._reported.add(urls)
                message = (
                    f"A raftreg client uses {','.join(urls)}, which is not a test cluster, so tests may change real "
                    f"data. Set `{_OPTION} = 1` in pytest's configuration, and let the client take its address "
                    "from RAFTREG_HTTP_ADDR."
                )
                warnings.warn(pytest.PytestWarning(message), stacklevel=3)


_runs = [_TestRun()]  # The last one is current. A test may run pytest itself.


def _urls_of_clients() -> set[_Urls]:
    transport = sys.modules.get("raftreg.client.core.transport")
    return set() if transport is None else {requests.urls for requests in transport.all_transports}


def pytest_addoption(parser: pytest.Parser) -> None:
    description = "start this many raftreg nodes, and point RAFTREG_HTTP_ADDR at them"
    # pytest 9 rejects a TOML number for a string option. Before 8.4, it has no integer options.
    if int(pytest.__version__.partition(".")[0]) >= 9:
        parser.addini(_OPTION, description, type="int", default=0)
    else:
        parser.addini(_OPTION, description, default="0")


def _node_count(config: pytest.Config) -> int:
    with suppress(TypeError, ValueError, pytest.UsageError):  # pytest's own message may not name the option.
        if (count := int(config.getini(_OPTION))) >= 0:
            return count
    raise pytest.UsageError(f"`{_OPTION}` must be a number of nodes without quotes, such as 1.")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Start the session's cluster before any conftest.py or pytest-django imports the application."""
    run = _TestRun()
    _runs.append(run)
    early_config.add_cleanup(lambda: _runs.remove(run))
    size = _node_count(early_config)
    if size == 0:
        return
    from raftreg.client.environment import TLS_VARIABLES
    from raftreg.testing.cluster import ThrowAwayCluster

    cluster = ThrowAwayCluster(size)
    early_config.add_cleanup(cluster.close)
    cluster.start()
    run.session_cluster = cluster
    run.clusters.append(cluster)
    environment = pytest.MonkeyPatch()
    early_config.add_cleanup(environment.undo)
    for prefix in ("RAFTREG_", "CONSUL_"):
        for name in ("HTTP_TOKEN", "HTTP_TOKEN_FILE", "HTTP_SSL", *TLS_VARIABLES):
            environment.delenv(prefix + name, raising=False)
    environment.setenv("RAFTREG_HTTP_ADDR", cluster.addresses)
    # Consul's clients take only one address.
    environment.setenv("CONSUL_HTTP_ADDR", cluster.addresses.split(",")[0].removeprefix("http://"))


def pytest_collection_finish() -> None:
    _runs[-1].imported = _urls_of_clients()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown() -> None:
    """Check after each test, because a test may import the application itself."""
    run = _runs[-1]
    if run.clusters:
        run.warn_of_stray_clients()


@pytest.fixture(scope="session")
def raftreg_session_cluster() -> "ThrowAwayCluster":
    """Return the cluster of the option `raftreg_nodes`, which all clients without an address of their own use."""
    cluster = _runs[-1].session_cluster
    if cluster is None:
        pytest.fail(f"This fixture needs `{_OPTION} = 1` or more in pytest's configuration.", pytrace=False)
    return cluster


@pytest.fixture(scope="session")
def raftreg_cluster() -> "Iterator[Callable[..., ThrowAwayCluster]]":
    """Return a cluster factory: `with raftreg_cluster(3) as cluster:`. See `raftreg.testing`."""
    from raftreg.testing.cluster import ThrowAwayCluster

    run = _runs[-1]
    made: list[ThrowAwayCluster] = []

    def make(size: int = 3, **settings: str) -> ThrowAwayCluster:
        run.warn_of_stray_clients()
        cluster = ThrowAwayCluster(size, **settings)
        made.append(cluster)
        run.clusters.append(cluster)
        return cluster

    yield make
    for cluster in made:
        cluster.close()
