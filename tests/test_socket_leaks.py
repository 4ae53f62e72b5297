"""The servers that tests start leave no socket open. A leaked one would fail whichever test collects it."""

import gc
import socket
import struct
import time
import warnings
from contextlib import contextmanager

import pytest

from raftreg.verify.proxies import FaultProxies
from tests.certificates import Authority
from tests.dev_node import DevNode
from tests.matrix.gateway import FixedResponse

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


@contextmanager
def fault_proxy(folder):
    with socket.create_server(("127.0.0.1", 0)) as target, FaultProxies() as proxies:
        yield proxies.lead("a", "b", target.getsockname()[1])


@contextmanager
def https_server(folder):
    with FixedResponse(200, "", Authority(folder).issue("server")) as server:
        yield server.port


@contextmanager
def dev_node(folder):
    with DevNode() as node:
        yield node.dns_port


@pytest.mark.parametrize("server", [fault_proxy, https_server, dev_node])
def test_connections_that_are_reset_just_before_a_stop_are_closed(server, tmp_path):
    with warnings.catch_warnings(record=True, action="always", category=ResourceWarning) as leaks:
        # The pauses let the stop meet the connections at different stages.
        for pause_s in [0, 0.003] * 10:
            with server(tmp_path) as port:
                for _ in range(3):
                    with socket.create_connection(("127.0.0.1", port)) as client:
                        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                time.sleep(pause_s)
        gc.collect()
    assert [] == [str(leak.message) for leak in leaks]
