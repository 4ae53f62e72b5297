"""Certificate chains: what a reload rejects, what clients trust, and how they explain a failed handshake."""

import asyncio
import ssl
import time
from datetime import UTC, datetime, timedelta

import pytest
import uvloop
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage

from raftreg.cli.common.transport import CommandRequests, Timeouts, explain
from raftreg.client.core.transport import Requests
from raftreg.client.errors import Unavailable
from raftreg.client.failover import RegistryRequest
from raftreg.clock import SystemClock
from raftreg.config import load
from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address, HttpsAddress
from raftreg.http.tls_listener import TlsListener
from raftreg.tls import server
from raftreg.tls.client import client_tls
from raftreg.tls.derived_ca import Pair, issued
from raftreg.tls.server import ServedCertificate
from tests.certificates import DAY_S, write
from tests.dev_node import DevNode
from tests.e2e.cluster import request
from tests.fake_clock import FakeClock

CA = x509.BasicConstraints(ca=True, path_length=None)
NAMES = x509.SubjectAlternativeName([x509.DNSName("localhost"), x509.DNSName("*.Registry.example")])
FOR_CLIENTS, FOR_SERVERS = (
    x509.ExtendedKeyUsage([usage]) for usage in (Usage.CLIENT_AUTH, Usage.SERVER_AUTH)
)


def _signed(name, issuer, *extensions, days=(-1, 300)):
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    begin, end = (now + timedelta(days=day) for day in days)
    by = issuer.certificate.subject if issuer else subject
    builder = x509.CertificateBuilder(by, subject, key.public_key(), x509.random_serial_number(), begin, end)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return Pair(builder.sign(issuer.key if issuer else key, hashes.SHA256()), key)


# Like that of `consul tls ca create`, its key identifier is not the SHA-1 of its key.
ROOT = _signed("root", None, CA, x509.SubjectKeyIdentifier(b"01:02:03"), days=(-400, 400))


def _serve(folder, *, leaf=(), leaf_days=(-1, 300), middle=(), middle_days=(-1, 300)):
    """Write a chain with an intermediate CA, and return the settings that serve it."""
    issuer = _signed("middle", ROOT, CA, *middle, days=middle_days)
    files = write(folder, "web", _signed("web", issuer, NAMES, *leaf, days=leaf_days))
    files.certificate.write_text(files.certificate.read_text() + issuer.certificate_pem)
    return {"https": "127.0.0.1:0", "tls-cert-file": str(files.certificate), "tls-key-file": str(files.key)}


def _config(flags):
    return load(flags, {}, in_dev=True)


@pytest.mark.parametrize(
    ("chain", "reason"),
    [
        ({"middle_days": (-9, -1)}, '"CN=middle" in .* expired on'),
        ({"middle_days": (1, 9)}, '"CN=middle" in .* is not valid before'),
        ({"leaf_days": (1, 9)}, "web.pem is not valid before"),
        ({"leaf": [FOR_CLIENTS]}, "web.pem has a key usage that excludes TLS servers"),
        ({"middle": [FOR_CLIENTS]}, '"CN=middle" in .* excludes TLS servers'),
    ],
)
async def test_a_reload_keeps_the_old_certificate_if_clients_would_reject_the_new(tmp_path, chain, reason):
    """The status says so until the files are fixed. A node that starts with such files warns."""
    certificate = ServedCertificate(_config(_serve(tmp_path)), SystemClock())
    before, config = certificate.context, _config(_serve(tmp_path, **chain))
    with pytest.raises(ConfigError, match=reason) as rejected:
        await certificate.reload(config)
    assert before is certificate.context
    assert (f"the old certificate for HTTPS stays in use: {rejected.value}",) == certificate.warnings()
    assert str(rejected.value) in ServedCertificate(config, SystemClock()).warnings()
    await certificate.reload(_config(_serve(tmp_path)))
    assert () == certificate.warnings()


@pytest.mark.parametrize(
    ("issuer", "extensions", "reason"),
    [
        (_signed("middle", ROOT, CA), [NAMES], 'lacks the intermediate CA "CN=middle"'),
        (ROOT, [], "no subject alternative name"),
    ],
)
async def test_a_reload_keeps_the_old_certificate_if_the_new_lacks_a_part(
    tmp_path, issuer, extensions, reason
):
    """For example cert.pem was copied in place of fullchain.pem. A certificate of the root needs no intermediate."""
    config = _config(_serve(tmp_path))
    certificate = ServedCertificate(config, SystemClock())
    write(tmp_path, "web", _signed("web", issuer, *extensions))
    with pytest.raises(ConfigError, match=reason):
        await certificate.reload(config)
    write(tmp_path, "web", _signed("web", ROOT, NAMES))
    assert "certificate for HTTPS" in await certificate.reload(config)


def test_a_reload_keeps_the_old_client_ca_if_the_new_one_has_expired(tmp_path):
    """No client could connect."""
    flags = _serve(tmp_path) | {"tls-client-ca-file": str(write(tmp_path, "ca", ROOT).certificate)}
    certificate = ServedCertificate(_config(flags), SystemClock())
    write(tmp_path, "ca", _signed("old", None, CA, days=(-9, -1)))
    with pytest.raises(ConfigError, match=r"every CA in .* has expired"):
        asyncio.run(certificate.reload(_config(flags)))


def test_a_future_certificate_is_loaded_when_it_becomes_valid(tmp_path, monkeypatch):
    """The files do not change again, and the old certificate may be about to expire."""
    monkeypatch.setattr(server, "_RETRY_S", 0.001)
    clock = FakeClock(time.time())

    async def scenario():
        certificate = ServedCertificate(_config(_serve(tmp_path)), clock)
        before = certificate.context
        with pytest.raises(ConfigError):
            await certificate.reload(_config(_serve(tmp_path, leaf_days=(1, 90))))
        clock.time += 2 * DAY_S
        async with asyncio.timeout(10):
            while certificate.context is before:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        assert () == certificate.warnings()

    asyncio.run(scenario())


def test_expiry_covers_the_whole_chain(tmp_path):
    """Clients fail as soon as any member expires."""
    certificate = ServedCertificate(_config(_serve(tmp_path, middle_days=(-1, 3))), SystemClock())
    assert certificate.expires - datetime.now(UTC) <= timedelta(days=3)
    (warning,) = certificate.warnings()
    assert warning.startswith('the CA certificate "CN=middle"')


@pytest.mark.real_time
def test_the_names_in_the_certificate_pass_the_host_check(tmp_path):
    """A wildcard covers one label, as it does for TLS clients."""
    with DevNode(**_serve(tmp_path)) as node:
        hosts = ["a.registry.example:8501", "A.Registry.Example.", "a.b.registry.example", "other.example"]
        statuses = [request(node.port, "GET", "/v1/status/leader", Host=host).status for host in hosts]
    assert [200, 200, 403, 403] == statuses


def test_a_certificate_names_its_ca_by_the_identifier_of_that_ca():
    """OpenSSL does not find the CA otherwise."""
    extensions = issued(ROOT, ["localhost"]).certificate.extensions
    assert b"01:02:03" == extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier


def test_a_ca_folder_may_have_files_of_any_name(tmp_path):
    """Other files are skipped, but a folder without a certificate is an error."""
    (tmp_path / "README").write_text("our CAs")
    with pytest.raises(ConfigError, match="contains no readable CA"):
        client_tls(ca_path=str(tmp_path))
    (tmp_path / "company").mkdir()
    write(tmp_path / "company", "root", ROOT)
    assert 1 == len(client_tls(ca_path=str(tmp_path)).context.get_ca_certs())
    with pytest.raises(ConfigError, match="is not a folder"):
        client_tls(ca_path=str(tmp_path / "README"))


FAILURES = {
    "no client certificate": ({}, None, "localhost", "node requires a client certificate"),
    "expired client": (
        {},
        _signed("me", ROOT, days=(-9, -1)),
        "localhost",
        "client certificate or one of its CAs has expired",
    ),
    "future client": (
        {},
        _signed("me", ROOT, days=(1, 9)),
        "localhost",
        "requires a valid client certificate",
    ),
    "foreign client": ({}, _signed("me", None), "localhost", "does not trust the CA of the client"),
    "server as client": ({}, _signed("me", ROOT, FOR_SERVERS), "localhost", "lacks clientAuth"),
    "expired chain": (
        {"middle_days": (-9, -1)},
        None,
        "localhost",
        "node's certificate or one of its CAs has expired",
    ),
    "client as server": ({"leaf": [FOR_CLIENTS]}, None, "localhost", "is not meant for a server"),
    "other name": ({}, None, "other.example", "is for another name"),
}


@pytest.mark.real_time
@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize(("chain", "own", "name", "cause"), FAILURES.values(), ids=FAILURES)
def test_commands_and_programs_name_the_cause_of_a_tls_failure(tmp_path, loop, chain, own, name, cause):
    """They also know that the write did not happen."""
    root = str(write(tmp_path, "ca", ROOT).certificate)
    config = _config(_serve(tmp_path, **chain) | {"tls-client-ca-file": root})
    files = (None, None) if own is None else map(str, write(tmp_path, "me", own))
    tls = client_tls(root, None, *files, name)
    context: ssl.SSLContext = ServedCertificate(config, SystemClock()).context

    async def scenario():
        port = TlsListener(Address("127.0.0.1", 0), lambda: context)
        port.start(asyncio.Protocol)
        address, write_key = (
            HttpsAddress("127.0.0.1", port.port),
            RegistryRequest("PUT", "/v1/kv/a", body=b"x" * 99_999),
        )
        command = CommandRequests(
            [address], Timeouts(), str, lambda: tls, lambda *what: explain(*what, is_default=False)
        )
        failure = await asyncio.to_thread(command.exchange, address, tls, write_key, {})
        assert cause in failure.why
        assert failure.is_definite
        program = Requests([address.url], SystemClock(), str, lambda: tls)
        with pytest.raises(Unavailable, match=cause):
            await program.send(write_key, 10, once=True)
        await program.close()
        port.stop()

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(scenario())
