"""Transports for httpx that send `http://orders/7` to a healthy instance of the service `orders`."""

import httpx

import raftreg.client.plugins.httpx_transports as shared

__all__ = ["AsyncServiceTransport", "ServiceTransport"]


class _Url(shared.InstanceUrl, httpx.URL):
    pass


class _Request(shared.InstanceRequest, httpx.Request):
    pass


class _Response(shared.RetryingResponse, httpx.Response):
    pass


_LIBRARY = shared.Library(httpx, url=_Url, request=_Request, response=_Response)


class ServiceTransport(shared.Transport, httpx.BaseTransport):
    """For `httpx.Client`: sends requests for `services` to their healthy instances, and all others unchanged."""

    _library = _LIBRARY


class AsyncServiceTransport(shared.AsyncTransport, httpx.AsyncBaseTransport):
    """The same as `ServiceTransport`, for `httpx.AsyncClient`."""

    _library = _LIBRARY
