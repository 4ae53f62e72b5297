"""A node's certificate: renewal, expiry warnings and reloading."""

import asyncio
import base64
import logging
import ssl
import time
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509

from raftreg.config import load
from raftreg.errors import ConfigError
from raftreg.tls import server as served
from raftreg.tls.server import OWN_DAYS, ServedCertificate
from tests.certificates import DAY_S, Authority
from tests.fake_clock import FakeClock


def _config(folder, **files):
    flags = {name.replace("_", "-"): str(path) for name, path in files.items()}
    key = {"RAFTREG_CLUSTER_KEY": base64.b64encode(b"k" * 32).decode()}
    given = {"node": "n1", "data-dir": str(folder), "raft": "127.0.0.1:8300", "https": "10.0.0.1:8501"}
    return load(given | flags, key)


def _from_files(folder, days=90.0):
    """A node with a certificate in files."""
    files = Authority(folder).issue("web", days=days)
    return files, _config(folder, tls_cert_file=files.certificate, tls_key_file=files.key)


def _shown(context):
    """Return the expiry of the certificate that a client sees."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context.wrap_bio(incoming, outgoing, server_side=True)
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
    client = trusting.wrap_bio(outgoing, incoming)
    for side in (client, server, client):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return x509.load_der_x509_certificate(client.getpeercert(binary_form=True)).not_valid_after_utc


@pytest.fixture
def clock():
    """A clock that shows the real time until a test moves it."""
    return FakeClock(time.time())


async def test_certificate_from_the_cluster_key_is_renewed_automatically(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(served, "_POLL_S", 0.001)
    certificate = ServedCertificate(_config(tmp_path), clock)
    first = certificate.expires
    clock.time += (OWN_DAYS - 50) * DAY_S
    await certificate.start()
    async with asyncio.timeout(10):
        while certificate.expires == first:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    await certificate.stop()
    assert certificate.expires - first > timedelta(days=30)
    assert () == certificate.warnings()


@pytest.mark.parametrize("wrong_days", [3, -400])
async def test_certificate_from_the_cluster_key_follows_a_clock_correction(
    wrong_days, tmp_path, clock, monkeypatch
):
    assert served._POLL_S < 60
    monkeypatch.setattr(served, "_POLL_S", 0.001)
    clock.time += wrong_days * DAY_S
    certificate = ServedCertificate(_config(tmp_path), clock)
    first = certificate.context
    await certificate.start()
    clock.time -= wrong_days * DAY_S
    async with asyncio.timeout(10):
        while certificate.context is first:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    await certificate.stop()
    assert OWN_DAYS == round((_shown(certificate.context).timestamp() - clock.time) / DAY_S)


def test_failed_renewal_is_retried(tmp_path, clock, monkeypatch, caplog):
    """The client CA file may be missing while it is replaced."""
    monkeypatch.setattr(served, "_POLL_S", 0.001)
    authority = Authority(tmp_path).files.certificate
    text = authority.read_text()

    async def scenario():
        certificate = ServedCertificate(_config(tmp_path, tls_client_ca_file=authority), clock)
        first = certificate.expires
        clock.time += (OWN_DAYS - 50) * DAY_S
        authority.unlink()
        await certificate.start()
        async with asyncio.timeout(10):
            while "could not be renewed" not in caplog.text:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            authority.write_text(text)
            while certificate.expires == first:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        await certificate.stop()
        assert certificate.expires - first > timedelta(days=30)

    asyncio.run(scenario())


def test_mismatched_files_keep_the_old_certificate_in_use(tmp_path, clock):
    files, config = _from_files(tmp_path)
    certificate = ServedCertificate(config, clock)
    before = certificate.context
    other = Authority(tmp_path, "other").issue("other")
    files.certificate.write_text(other.certificate.read_text())
    with pytest.raises(ConfigError, match="does not belong"):
        asyncio.run(certificate.reload(config))
    assert before is certificate.context
    files.key.write_text(other.key.read_text())
    assert asyncio.run(certificate.reload(config)).startswith("certificate for HTTPS until ")
    assert before is not certificate.context
    assert "" == asyncio.run(certificate.reload(config))


def test_an_expired_certificate_is_a_warning_at_start_and_rejected_by_a_reload(tmp_path, clock):
    files, config = _from_files(tmp_path, days=-0.01)
    certificate = ServedCertificate(config, clock)
    (warning,) = certificate.warnings()
    assert f"the certificate {files.certificate} expired on " in warning
    _from_files(tmp_path)
    asyncio.run(certificate.reload(config))
    assert () == certificate.warnings()
    _from_files(tmp_path, days=-0.01)
    with pytest.raises(ConfigError, match="expired on"):
        asyncio.run(certificate.reload(config))


def test_expiry_warnings_start_30_days_ahead(tmp_path, clock):
    files, config = _from_files(tmp_path)
    certificate = ServedCertificate(config, clock)
    assert () == certificate.warnings()
    clock.time += 61 * DAY_S
    (warning,) = certificate.warnings()
    assert f"the certificate {files.certificate} expires on " in warning
    assert ", in 28 days: renew it; the node reloads the files automatically" in warning
    clock.time += 30 * DAY_S
    (warning,) = certificate.warnings()
    assert " expired on " in warning


def test_expiry_is_logged_at_start_and_daily(tmp_path, clock, caplog):
    _, config = _from_files(tmp_path, days=9.5)

    async def scenario():
        certificate = ServedCertificate(config, clock)
        await certificate.start()
        await asyncio.sleep(0)
        await certificate.stop()

    with caplog.at_level(logging.WARNING):
        asyncio.run(scenario())
    (message,) = caplog.messages
    assert ", in 9 days: renew it" in message


def test_client_ca_enables_mutual_tls_and_expiry_warnings(tmp_path, clock):
    authority = Authority(tmp_path)
    certificate = ServedCertificate(_config(tmp_path, tls_client_ca_file=authority.files.certificate), clock)
    assert ssl.CERT_REQUIRED == certificate.context.verify_mode
    (warning,) = certificate.warnings()
    assert "add the next one to that file" in warning


@pytest.mark.real_time
def test_long_lived_context_serves_the_current_certificate(tmp_path, clock):
    served = ServedCertificate(_from_files(tmp_path)[1], clock)
    lasting = served.lasting_context()
    assert served.expires == _shown(lasting)
    other = Authority(tmp_path, "other")
    new = other.issue("new", days=200)
    later = _config(tmp_path, tls_cert_file=new.certificate, tls_key_file=new.key)
    asyncio.run(served.reload(later))
    assert served.expires == _shown(lasting)
    assert served.expires - datetime.fromtimestamp(clock.time, UTC) > timedelta(days=150)
    stricter = _config(
        tmp_path,
        tls_cert_file=new.certificate,
        tls_key_file=new.key,
        tls_client_ca_file=other.files.certificate,
    )
    asyncio.run(served.reload(stricter))
    with pytest.raises(ssl.SSLError, match="callback failed"):
        _shown(lasting)


def test_certificate_names_exclude_wildcard_addresses(tmp_path):
    config = replace(_config(tmp_path), advertise="10.1.1.1", allowed_hosts=("registry.example",))
    names = served.own_names(config)
    assert {"localhost", "127.0.0.1", "n1", "10.0.0.1", "10.1.1.1", "registry.example"} <= set(names)
    assert "server.dc1.consul" in names
    assert len(names) == len(set(names))
