"""Mutual TLS between proxyless gRPC clients and servers in Python, Go and Java."""

import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import grpc
import pytest

from tests.certificates import Authority
from tests.e2e.cluster import Cluster, free_ports, wait_until
from tests.interop.installed import CLIENTS, needs
from tests.interop.rollouts import steady_traffic
from tests.interop.sidecars import MeshCluster, running
from tests.interop.test_grpc_clients import UNAVAILABLE, Client

pytestmark = pytest.mark.timeout(300)
PERMISSION_DENIED = "7"
JAVA = CLIENTS / "grpc-java"
PROGRAMS = {
    "grpcio": [sys.executable, str(Path(__file__).with_name("grpc_clients") / "client.py")],
    "grpc-go": [str(CLIENTS / "grpc-go" / "client")],
    "grpc-java": ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{JAVA}:{JAVA}/lib/*", "Client"],
}


@contextmanager
def _mesh(folder, **options):
    with Cluster(folder, size=1, acl="deny") as nodes, ExitStack() as stack:
        mesh = MeshCluster(nodes, folder, by_ads=True, **options)
        for service in ("web", "db"):
            command = [
                sys.executable,
                "-m",
                "raftreg",
                "mesh",
                "certs",
                service,
                "--dir",
                str(folder / service),
            ]
            stack.enter_context(
                running(command, folder / f"{service}.log", os.environ | mesh.environ(service))
            )
        wait_until(
            "the files", lambda: all((folder / name / "key.pem").exists() for name in ("web", "db")), 60
        )
        mesh.configure("defaults", "db", MutualTLSMode="strict")
        mesh.intentions("db", {"web": "allow"})
        yield mesh
        assert " rejected the " not in nodes["n1"].log.read_text()


def _start(mesh, language, service, *arguments, **options):
    bootstrap = mesh.bootstrap(service, "--grpc-client", "--certs", str(mesh.folder / service))
    environ = {"PATH": os.environ["PATH"], "GRPC_XDS_BOOTSTRAP_CONFIG": bootstrap}
    return running(
        [*PROGRAMS[language], *arguments], mesh.folder / f"{language}-{service}.log", environ, **options
    )


@contextmanager
def _server(mesh, language):
    (port,) = free_ports(1)
    with _start(mesh, language, "db", "serve", str(port)):
        mesh.register("db", port, Connect={"Native": True})
        yield port
        mesh.put(f"/v1/agent/service/deregister/db-{port}")


@contextmanager
def _client(mesh, language):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with _start(mesh, language, "web", "secure", **pipes) as process:
        client = Client(process, mesh.folder / f"{language}-web.log")
        client.service = "db"
        yield client


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    with _mesh(tmp_path_factory.mktemp("grpc")) as found:
        yield found


@pytest.mark.parametrize(
    "language",
    [
        "grpcio",
        pytest.param("grpc-go", marks=needs("grpc-go")),
        pytest.param("grpc-java", marks=[needs("grpc-java"), pytest.mark.slow_client]),
    ],
)
def test_intentions_and_identities_are_enforced(mesh, language, tmp_path):
    with _server(mesh, language) as port, _client(mesh, language) as client:
        client.reaches(port, within_s=60)
        for actions, result in (
            ({"WEB": "deny", "*": "allow"}, PERMISSION_DENIED),
            ({"other": "deny", "*": "allow"}, port),
            ({"other": "deny"}, PERMISSION_DENIED),
            ({"web": "allow"}, port),
        ):
            mesh.intentions("db", actions)
            client.reaches(result)
        foreign = Authority(tmp_path).issue("web")
        roots = (mesh.folder / "web" / "ca.pem").read_bytes()
        credentials = grpc.ssl_channel_credentials(
            roots, foreign.key.read_bytes(), foreign.certificate.read_bytes()
        )
        target, name = f"127.0.0.1:{port}", [("grpc.ssl_target_name_override", "db.service.consul")]
        for channel in (grpc.insecure_channel(target), grpc.secure_channel(target, credentials, name)):
            with channel, pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
                channel.unary_unary("/a.B/Put")(b"", timeout=10)
        # The server has the leaf of db, not that of this service.
        client.service = f"bank-{language}"
        mesh.configure("defaults", client.service, MutualTLSMode="strict")
        mesh.register(client.service, port, Connect={"Native": True})
        client.reaches(UNAVAILABLE)
        mesh.configure("resolver", client.service, Redirect={"Service": "db"})
        client.reaches(port)


@pytest.mark.slow_client
@needs("grpc-go", "grpc-java")
def test_no_call_fails_in_renewals_and_a_rotation(tmp_path):
    """Each language calls each other. New clients at the end show that all servers have reloaded their files."""
    with _mesh(tmp_path, leaf_ttl="30s") as mesh, ExitStack() as stack:
        ports = [stack.enter_context(_server(mesh, language)) for language in PROGRAMS]
        with ExitStack() as traffic:
            clients = [traffic.enter_context(_client(mesh, language)) for language in PROGRAMS]
            for client in clients:
                client.reaches(*ports, within_s=90)
            results = [traffic.enter_context(steady_traffic(partial(client.call, 3))) for client in clients]
            assert 200 == mesh.send("POST", "/v1/raftreg/mesh/rotate").status
            wait_until("the old root's end", lambda: 1 == len(mesh.get("/v1/connect/ca/roots")["Roots"]), 90)
        for batches in results:
            assert set(map(str, ports)) == set(sum(batches, Counter()))
        for language in PROGRAMS:
            with _client(mesh, language) as client:
                client.reaches(*ports, within_s=60)
