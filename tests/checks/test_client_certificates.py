"""Probes of a server that requires mutual TLS, from a real node."""

import socketserver
import ssl
import threading
from contextlib import suppress

import pytest

from raftreg.checks.dial import system_text
from raftreg.errors import ConfigError
from raftreg.tls.derived_ca import CLIENTS, derived_ca, issued, load_pair
from tests.checks.test_node import checks, put
from tests.dev_node import DevNode
from tests.e2e.cluster import request, wait_until

pytestmark = [pytest.mark.real_time, pytest.mark.slow]

CA = derived_ca(b"a" * 32, CLIENTS)
OTHER_CA = derived_ca(b"b" * 32, CLIENTS)


@pytest.fixture
def server():
    """`server.requests` has the first bytes of each connection whose handshake was completed."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cadata=CA.certificate_pem)
    context.verify_mode = ssl.CERT_REQUIRED
    load_pair(context, issued(CA, ["127.0.0.1"]))

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with suppress(OSError), context.wrap_socket(self.request, server_side=True) as connection:
                server.requests.append(connection.recv(4096))
                connection.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.requests = []
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def test_probes_use_the_reloaded_ca_and_client_certificate(server, tmp_path):
    def install(ca):
        pair = issued(ca, ["probe"])
        (tmp_path / "ca").write_text(ca.certificate_pem)
        (tmp_path / "cert").write_text(pair.certificate_pem)
        (tmp_path / "key").write_text(pair.key_pem)

    install(OTHER_CA)
    target = f"127.0.0.1:{server.server_address[1]}"
    with DevNode(**{f"check-{name}-file": str(tmp_path / name) for name in ("ca", "cert", "key")}) as node:
        put(
            node, "/v1/agent/check/register", {"Name": "http", "HTTP": f"https://{target}/", "Interval": "1s"}
        )
        wait_until("the server is distrusted", lambda: "x509" in checks(node)["http"]["Output"])
        install(CA)
        put(node, "/v1/agent/reload")
        wait_until("the check passes", lambda: checks(node)["http"]["Status"] == "passing")

        # A bad file leaves the previous certificate in use.
        (tmp_path / "key").write_text("damaged")
        assert 200 != request(node.port, "PUT", "/v1/agent/reload").status
        put(
            node,
            "/v1/agent/check/register",
            {"Name": "tcp", "TCP": target, "TCPUseTLS": True, "Interval": "1s"},
        )
        wait_until("the server sees the TCP check's whole handshake", lambda: b"" in server.requests)


def test_rejection_after_the_handshake_is_reported_as_a_tls_error():
    # In TLS 1.3, the server's verdict on the client certificate arrives in place of the response.
    alert = ssl.SSLError(ssl.SSL_ERROR_SSL, "")
    alert.reason = "TLSV13_ALERT_CERTIFICATE_REQUIRED"
    assert "tls: tlsv13 alert certificate required" == system_text(alert)


def test_certificate_needs_its_key():
    with pytest.raises(ConfigError, match="Set both"), DevNode(**{"check-cert-file": __file__}):
        pass
