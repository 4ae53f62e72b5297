"""Secrets are removed from text, and nothing else is."""

import io
import json
import logging

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.runtime.logs import JsonFormatter, LineFormatter
from raftreg.runtime.redaction import LENGTH_MAX, redact, redacting_secrets

SECRET = "5e5e5e5e-1111-4222-8333-444444444444"
OTHER = "12345678-1111-4222-8333-abcdefabcdef"
JWT = "eyJhbGciOiJFUzI1NiJ9.eyJzdWIiOiJ4In0.c2lnbmF0dXJl"


@pytest.mark.parametrize(
    "form",
    [
        "/v1/kv/a&token={}",
        "/v1/kv/a;Token={};raw",
        "/v1/kv/a%3Ftoken%3D{}",
        "/v1/kv/a%253FTOKEN%253d{}",
        'key:read "a?token=\\"{}\\""',
        "http://db/health?user=a&password={}&x=1",
        "X-Consul-Token: {}",
        "b'authorization: Bearer {}'",
        "<CIMultiDict('Authorization': 'Basic {}')>",
        "((b'X-Consul-Token', b'{}'),)",
        '{{"SecretID": "{}", "Local": true}}',
        '{{"Token":"{}"}}',
        "cannot reach https://{}@collector:4318/v1/traces",
    ],
)
def test_a_secret_is_recognized_by_its_context(form):
    """The node need not know it, and the text around it stays."""
    assert form.format("...") == redact(form.format("s3cr:et"))


@pytest.mark.parametrize("before", ["", "/v1/kv/", "jwt%3D"])
def test_a_jwt_is_recognized_by_its_form(before):
    """It is a credential until it expires."""
    assert f"{before}... sent" == redact(f"{before}{JWT} sent")


@pytest.mark.parametrize(
    "text",
    [
        f"registered node n1 ({OTHER}) at 10.0.0.1",
        "Invalid Token: SecretID is not a valid UUID",
        "error parsing token: it is not a JWT",
        'key:read "zoo/monkeyJumpsOverTheFence"',
        "http://host/users/@me term=3",
    ],
)
def test_ordinary_text_is_unchanged(text):
    """Operators need IDs and names, and clients compare error texts."""
    with redacting_secrets(SECRET.__eq__):
        assert text == redact(text, "not")


@settings(max_examples=300, derandomize=True)
@given(
    st.lists(st.sampled_from(["a", "-", "/", '"', "%", OTHER, OTHER[:28], OTHER[:14], "x" * 30])),
    st.sampled_from([SECRET, SECRET.upper(), SECRET[:30] + '"']),
    st.integers(1, 200),
)
def test_a_known_secret_is_removed_wherever_it_is(before, secret, limit):
    """Also in upper case, overlapping another UUID, truncated earlier, or spanning the limit."""
    with redacting_secrets(SECRET.__eq__):
        assert "5e5e5e5e-" not in redact("".join(before) + secret + "tail", limit=limit).lower()


@pytest.mark.parametrize("unit", ["token=", "eyJ", "://a", "bearer ", "token%25", OTHER, "aaaaaaaa-aaaa-"])
def test_huge_text_is_truncated(unit):
    """Only a bounded part is examined."""
    assert len(redact("@" + unit * 1_000_000)) <= LENGTH_MAX + 3


@pytest.mark.parametrize("formatter", [LineFormatter, JsonFormatter])
def test_log_lines_of_any_logger_are_redacted(formatter):
    """That covers the message, extra values and the traceback."""
    stream, logger = io.StringIO(), logging.Logger("aiohttp.server")
    logger.addHandler(handler := logging.StreamHandler(stream))
    handler.setFormatter(formatter())
    error = ValueError(f"GET /?token={SECRET}")
    logger.error('bad "%s"', f"a&token={SECRET}", exc_info=error, extra={"urls": [f"http://u:{SECRET}@h"]})
    line = stream.getvalue()
    assert SECRET not in line
    assert 3 == line.count("...")
    if formatter is JsonFormatter:
        assert ["http://...@h"] == json.loads(line)["urls"]
