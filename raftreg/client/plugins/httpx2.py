"""Transports for httpx2 that send `http://orders/7` to a healthy instance of the service `orders`."""

import httpx2

import raftreg.client.plugins.httpx_transports as shared

__all__ = ["AsyncServiceTransport", "ServiceTransport"]


class _Url(shared.InstanceUrl, httpx2.URL):  # type: ignore[misc]
    pass


class _Request(shared.InstanceRequest, httpx2.Request):  # type: ignore[misc]
    pass


class _Response(shared.RetryingResponse, httpx2.Response):  # type: ignore[misc]
    pass


_LIBRARY = shared.Library(httpx2, url=_Url, request=_Request, response=_Response)


class ServiceTransport(shared.Transport, httpx2.BaseTransport):
    """For `httpx2.Client`: sends requests for `services` to their healthy instances, and all others unchanged."""

    _library = _LIBRARY


class AsyncServiceTransport(shared.AsyncTransport, httpx2.AsyncBaseTransport):
    """The same as `ServiceTransport`, for `httpx2.AsyncClient`."""

    _library = _LIBRARY
