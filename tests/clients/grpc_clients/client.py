"""A grpcio client for test_grpc_clients.py, which describes the protocol on stdin and stdout."""

import sys
from functools import cache

import grpc

channel_to = cache(grpc.insecure_channel)


def call(target: str, method: str, headers: list[str]) -> str:
    """Return the response, or the status code."""
    metadata = tuple(zip(headers[::2], headers[1::2], strict=True))
    try:
        return channel_to(target).unary_unary(method)(b"", timeout=10, metadata=metadata).decode()
    except grpc.RpcError as error:
        print(error.code(), error.details(), file=sys.stderr)
        return str(error.code().value[0])


if __name__ == "__main__":
    for line in sys.stdin:
        target, method, count, *headers = line.split()
        print(*(call(target, method, headers) for _ in range(int(count))), flush=True)
