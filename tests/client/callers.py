"""One blocking interface to each way of calling a service by name, and a service to call."""

import asyncio
import itertools
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

import aiohttp
import httpx
import httpx2
import requests

from raftreg.client import AsyncClient, Client, plugins
from tests.client.listening import Program

PATIENCE_S = 30
_numbers = itertools.count()


@dataclass
class Caller:
    """`send(method, path, timeout=, headers=, body=)` returns the status and the text, after any redirects."""

    send: Callable
    first_chunk: Callable
    connect_error: type
    timeout_error: type
    error: type


def _origin(service, identity):
    return f"{'https' if identity else 'http'}://{service}"


def _httpx(module, plugin, stack, addresses, service, identity, options):
    registry = stack.enter_context(Client(addresses))
    transport = plugin.ServiceTransport(registry, service, identity=identity, **options)
    http = module.Client(transport=transport, base_url=_origin(service, identity), follow_redirects=True)
    stack.enter_context(http)

    def send(method, path, timeout=PATIENCE_S, headers=None, body=None):
        content = iter(body) if isinstance(body, list) else body
        response = http.request(method, path, timeout=timeout, headers=headers, content=content)
        return response.status_code, response.text

    def first_chunk(path):
        with http.stream("GET", path, timeout=PATIENCE_S) as response:
            return next(response.iter_bytes())

    return Caller(send, first_chunk, module.ConnectError, module.ReadTimeout, module.TransportError)


def _async_httpx(module, plugin, stack, addresses, service, identity, options):
    run, registry = _async_client(stack, addresses)
    transport = plugin.AsyncServiceTransport(registry, service, identity=identity, **options)
    http = module.AsyncClient(transport=transport, base_url=_origin(service, identity), follow_redirects=True)
    stack.callback(lambda: run(http.aclose()))

    def send(method, path, timeout=PATIENCE_S, headers=None, body=None):
        response = run(
            http.request(method, path, timeout=timeout, headers=headers, content=_async_body(body))
        )
        return response.status_code, response.text

    async def first_chunk(path):
        async with http.stream("GET", path, timeout=PATIENCE_S) as response:
            return await anext(response.aiter_bytes())

    return Caller(
        send,
        lambda path: run(first_chunk(path)),
        module.ConnectError,
        module.ReadTimeout,
        module.TransportError,
    )


def _requests(stack, addresses, service, identity, options):
    registry = stack.enter_context(Client(addresses))
    http = stack.enter_context(requests.Session())
    adapter = plugins.requests.ServiceAdapter(registry, service, identity=identity, **options)
    http.mount("http://", adapter)
    http.mount("https://", adapter)
    origin = _origin(service, identity)

    def send(method, path, timeout=PATIENCE_S, headers=None, body=None):
        data = iter(body) if isinstance(body, list) else body
        response = http.request(method, origin + path, timeout=timeout, headers=headers, data=data)
        return response.status_code, response.text

    def first_chunk(path):
        with http.get(origin + path, stream=True, timeout=PATIENCE_S) as response:
            return response.raw.read1()

    return Caller(
        send, first_chunk, requests.ConnectionError, requests.ReadTimeout, requests.RequestException
    )


def _http(stack, addresses, service, identity, options):
    http = stack.enter_context(Client(addresses)).http(service, identity=identity, **options)

    def send(method, path, timeout=PATIENCE_S, headers=None, body=None):
        response = http.request(method, path, timeout=timeout, headers=headers, data=_async_body(body))
        return response.status, response.text

    def first_chunk(path):
        with http.stream("GET", path, timeout=PATIENCE_S) as response:
            return next(response.iter_bytes())

    return Caller(send, first_chunk, aiohttp.ClientConnectionError, TimeoutError, aiohttp.ClientError)


def _async_client(stack, addresses):
    run = stack.enter_context(asyncio.Runner()).run
    registry = AsyncClient(addresses)
    stack.callback(lambda: run(registry.close()))
    return run, registry


def _async_body(body):
    """A list stands for a body that can be read only once."""

    async def chunks():
        for chunk in body:
            yield chunk

    return chunks() if isinstance(body, list) else body


LIBRARIES = {
    "httpx": partial(_httpx, httpx, plugins.httpx),
    "async-httpx": partial(_async_httpx, httpx, plugins.httpx),
    "requests": _requests,
    "http": _http,
}
# These share their code with those for httpx, so only the tests of the transports repeat for them.
ALL_LIBRARIES = LIBRARIES | {
    "httpx2": partial(_httpx, httpx2, plugins.httpx2),
    "async-httpx2": partial(_async_httpx, httpx2, plugins.httpx2),
}


@contextmanager
def calling(library, addresses, service, identity=None, **options):
    with ExitStack() as stack:
        yield ALL_LIBRARIES[library](stack, addresses, service, identity, options)


class Service:
    """A service with a new name. `requests` counts what each handler received."""

    def __init__(self, node, stack):
        self.name = f"called-{next(_numbers)}"
        self.requests = Counter()
        self._node = node
        self._stack = stack

    def add(self, *handlers):
        for handler in handlers:
            self.register(self.serve(handler))

    def serve(self, handler):
        async def count(request):
            self.requests[handler] += 1
            return await handler(request)

        return self._stack.enter_context(Program(count)).port

    def add_refusing(self):
        reserved = self._stack.enter_context(socket.socket())
        reserved.bind(("127.0.0.1", 0))
        self.register(reserved.getsockname()[1])

    def register(self, port, **fields):
        self._node.register(self.name, port, ID=f"called-{next(_numbers):05}", **fields)

    def caller(self, library, **options):
        return self._stack.enter_context(calling(library, self._node.address, self.name, **options))
