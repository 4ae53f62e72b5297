"""A grpcio client for test_grpc_clients.py, which describes the protocol on stdin and stdout."""

import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import grpc
import grpc.experimental


@cache
def channel_to(target: str) -> grpc.Channel:
    if sys.argv[1:] == ["secure"]:
        fallback = grpc.experimental.insecure_channel_credentials()
        return grpc.secure_channel(target, grpc.xds_channel_credentials(fallback))
    return grpc.insecure_channel(target)


def serve(port: str) -> None:
    """Respond to /a.B/Put with the port, using xDS credentials."""
    method = grpc.unary_unary_rpc_method_handler(lambda *_: port.encode())
    server = grpc.server(
        ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("a.B", {"Put": method})], xds=True
    )
    server.add_secure_port(
        f"127.0.0.1:{port}", grpc.xds_server_credentials(grpc.insecure_server_credentials())
    )
    server.start()
    server.wait_for_termination()


def call(target: str, method: str, headers: list[str]) -> str:
    """Return the response, or the status code."""
    metadata = tuple(zip(headers[::2], headers[1::2], strict=True))
    try:
        return channel_to(target).unary_unary(method)(b"", timeout=10, metadata=metadata).decode()
    except grpc.RpcError as error:
        print(error.code(), error.details(), file=sys.stderr)
        return str(error.code().value[0])


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        serve(sys.argv[2])
    for line in sys.stdin:
        target, method, count, *headers = line.split()
        print(*(call(target, method, headers) for _ in range(int(count))), flush=True)
