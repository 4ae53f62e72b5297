"""Incomplete HTTPS settings are rejected with the missing setting named."""

import pytest

from raftreg.config import load
from raftreg.errors import ConfigError

PAIR = {"tls-cert-file": "c.pem", "tls-key-file": "k.pem"}


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (
            {"https": "127.0.0.1:8501"},
            "no certificate, and no cluster key to derive one from. Pass `--tls-cert-file`",
        ),
        (
            {"https": "127.0.0.1:8501", "tls-cert-file": "c.pem"},
            "tls-key-file is missing: give --tls-key-file",
        ),
        (
            {"https": "127.0.0.1:8501", "tls-key-file": "k.pem"},
            "tls-cert-file is missing: give --tls-cert-file",
        ),
        (PAIR, "--tls-cert-file: HTTPS is not served: give --https HOST:8501 too"),
        ({"tls-client-ca-file": "ca.pem"}, "--tls-client-ca-file: HTTPS is not served"),
        ({"http": "off"}, "--http: no client could reach this node: give --https HOST:8501 too"),
        ({"http": "off", "https": "off"}, "--http: no client could reach this node"),
        (
            PAIR | {"https": "0.0.0.0:8501", "enable-script-checks": "true"},
            "0.0.0.0:8501 can be reached from other",
        ),
    ],
)
def test_missing_setting_is_named(flags, said):
    with pytest.raises(ConfigError) as caught:
        load(flags, {}, in_dev=True)
    assert said in str(caught.value)


def test_plain_http_port_can_be_disabled():
    config = load(PAIR | {"http": "off", "https": "0.0.0.0:8501"}, {}, in_dev=True)
    assert config.http is None
    assert [True] == [warning.startswith("HTTPS on 0.0.0.0:8501 can be") for warning in config.warnings]
    closed = load(PAIR | {"https": "0.0.0.0:8501", "tls-client-ca-file": "ca.pem"}, {}, in_dev=True)
    assert () == closed.warnings
