"""The fake API server, as a fixture."""

import pytest

from tests.kubernetes.fake_api_server import FakeApiServer


@pytest.fixture
def kubernetes():
    with FakeApiServer() as server:
        yield server
