"""Mutual TLS between services: a certificate authority, and intentions that say who may call whom.

Only roots and intentions are replicated. A leaf is a function of the root, the service and the time, so every node
returns the same bytes without a write. The HTTP routes are in `api.endpoints.mesh`.
This package knows nothing of HTTP, so that xDS and the client can use it.
"""
