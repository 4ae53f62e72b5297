"""Loading certificates and keys from files, and the errors for invalid ones."""

import ssl
from datetime import UTC, datetime

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from raftreg.errors import ConfigError
from raftreg.tls.files import read_authorities, read_pair
from tests.certificates import Authority


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A CA, and two certificates of it."""
    folder = tmp_path_factory.mktemp("certificates")
    authority = Authority(folder)
    authority.issue("web")
    authority.issue("other")
    key = load_pem_private_key((folder / "web-key.pem").read_bytes(), None)
    (folder / "secret-key.pem").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"word"))
    )
    text = (folder / "web.pem").read_text()
    (folder / "utf16.pem").write_text(text, "utf-16")
    (folder / "der.pem").write_bytes(ssl.PEM_cert_to_DER_cert(text))
    (folder / "windows.pem").write_bytes(b"\xef\xbb\xbf" + text.replace("\n", "\r\n").encode())
    (folder / "chain.pem").write_text((folder / "ca.pem").read_text() + text)
    (folder / "both.pem").write_text(text + (folder / "web-key.pem").read_text())
    (folder / "both.pem").chmod(0o600)
    (folder / "cut.pem").write_text(text[:200] + text[300:])
    (folder / "empty.pem").touch()
    return folder


def _read(folder, certificate, key):
    return read_pair(folder / f"{certificate}.pem", folder / f"{key}.pem", datetime.now(UTC))


@pytest.mark.parametrize(
    ("certificate", "key"),
    [("web", "web-key"), ("windows", "web-key"), ("chain", "web-key"), ("both", "both")],
)
def test_common_pem_layouts_are_accepted(folder, certificate, key):
    """With a byte order mark, with the CA first, and with the key in the same file."""
    pair = _read(folder, certificate, key)
    assert not pair.doubts
    pair.load(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    assert pair.certificate == _read(folder, "web", "web-key").certificate


@pytest.mark.parametrize(
    ("certificate", "key", "said"),
    [
        (
            "web",
            "other-key",
            "other-key.pem does not belong to the certificate .*web.pem. Use the two files",
        ),
        ("absent", "web-key", "absent.pem cannot be read: No such file"),
        ("web", "absent", "absent.pem cannot be read: No such file"),
        ("ca", "ca-key", "ca.pem is the certificate of a CA, not of a server. Create a server certificate"),
        ("web", "secret-key", "secret-key.pem has a passphrase, .*`openssl pkey -in "),
        ("utf16", "web-key", "utf16.pem is text in UTF-16: save it as UTF-8"),
        ("der", "web-key", "der.pem is DER, where PEM is expected"),
        ("web-key", "web-key", "web-key.pem holds a private key, where a certificate"),
        ("web", "web", "web.pem holds a certificate, where a private key"),
        ("empty", "web-key", "empty.pem holds no PEM"),
        ("cut", "web-key", "cut.pem holds a damaged certificate"),
    ],
)
def test_invalid_files_are_rejected_with_advice(folder, certificate, key, said):
    with pytest.raises(ConfigError, match=said) as caught:
        _read(folder, certificate, key)
    assert "\n" not in str(caught.value)


def test_key_readable_by_others_gets_a_warning(folder):
    """It is still used, because Kubernetes may mount it that way."""
    key = folder / "web-key.pem"
    key.chmod(0o644)
    try:
        (doubt,) = _read(folder, "web", "web-key").doubts
    finally:
        key.chmod(0o600)
    assert f"the key {key} can be read by others (mode 0644). Run `chmod 600 {key}`" == doubt


def test_client_ca_file_must_contain_a_ca(folder):
    """With a leaf certificate there, every client would be rejected."""
    assert read_authorities(folder / "chain.pem").count("BEGIN CERTIFICATE") == 2
    with pytest.raises(ConfigError, match=r"web\.pem holds no CA"):
        read_authorities(folder / "web.pem")
