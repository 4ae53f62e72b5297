"""Telling which node has sent a probe."""

import os
import socket

from raftreg.bench.socket_owners import owns_connection


def test_connection_belongs_to_its_process_until_it_is_closed():
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as client:
            ports = client.getsockname()[1], server.getsockname()[1]
            assert owns_connection(os.getpid(), *ports)
        assert not owns_connection(os.getpid(), *ports)
