"""Lets the inbound listener tell Consul 1.8's `connect proxy` from other callers.

That proxy offers only h2 in the TLS handshake, whatever its program sends. Envoy detects the protocol from the data
only if none was negotiated. gRPC clients make the same offer and insist on it, so only the fingerprint of the
handshake can decide.
"""

from typing import Final

from raftreg.xds.envoy import Json, typed

# An Envoy that does not list this extension in its requests would reject the listener.
REQUIRED_EXTENSION: Final = "envoy.filters.listener.set_filter_state"
# In the JA4 format. Other programs that were built with an equally old Go can match too, and still get HTTP/2 if they
# send it. The gRPC releases that insist on h2 need a newer Go.
_FINGERPRINT: Final = "t13i0909h2_f91f431d341e_97f8aa674fd9"
_STATE_KEY: Final = "raftreg.tls_fingerprint"


def listener_filters() -> list[Json]:
    """Return the filters that store a caller's fingerprint for `chain_matcher`."""
    inspector = typed("filters.listener.tls_inspector.v3.TlsInspector", enable_ja4_fingerprinting=True)
    fingerprint = {
        "object_key": _STATE_KEY,
        "factory_key": "envoy.string",
        "format_string": {"text_format_source": {"inline_string": "%TLS_JA4_FINGERPRINT%"}},
    }
    # The package xds-protos lacks this filter's message type.
    store = {
        "@type": "type.googleapis.com/xds.type.v3.TypedStruct",
        "type_url": "type.googleapis.com/envoy.extensions.filters.listener.set_filter_state.v3.Config",
        "value": {"on_accept": [fingerprint]},
    }
    return [
        {"name": "envoy.filters.listener.tls_inspector", "typed_config": inspector},
        {"name": REQUIRED_EXTENSION, "typed_config": store},
    ]


def chain_matcher(*, for_proxy: str, for_others: str) -> Json:
    """Return a matcher that selects one of two filter chains, which are given by name."""
    fingerprint = typed("matching.common_inputs.network.v3.FilterStateInput", key=_STATE_KEY)
    is_proxy = {
        "input": {"name": "fingerprint", "typed_config": fingerprint},
        "value_match": {"exact": _FINGERPRINT},
    }
    matcher = {"predicate": {"single_predicate": is_proxy}, "on_match": _select(for_proxy)}
    return {"matcher_list": {"matchers": [matcher]}, "on_no_match": _select(for_others)}


def _select(chain: str) -> Json:
    name = {"@type": "type.googleapis.com/google.protobuf.StringValue", "value": chain}
    return {"action": {"name": chain, "typed_config": name}}
