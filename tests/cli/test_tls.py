"""`raftreg tls` makes the files that `consul tls` makes, with its options."""

import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography import x509

from raftreg.cli.root import raftreg
from raftreg.tls.files import is_authority, names_of, read_pair

CA = ("raftreg-agent-ca.pem", "raftreg-agent-ca-key.pem")


@pytest.fixture
def tls(tmp_path, monkeypatch):
    """Run `raftreg tls ...` in its own directory. Return stdout, or stderr if `code` is given."""
    monkeypatch.chdir(tmp_path)

    def run(*words, code=0):
        result = CliRunner().invoke(raftreg, ["tls", *words])
        assert code == result.exit_code, result.output
        return result.output.splitlines()

    return run


def _certificate(name):
    return x509.load_pem_x509_certificate(Path(name).read_bytes())


def test_a_ca_signs_certificates_for_nodes_and_clients(tls):
    """The files have the names and modes that people know, and numbers count up."""
    assert [f"==> Saved {name}" for name in CA] == tls("ca", "create")
    tls(
        "cert",
        "create",
        "-server",
        "-dc=east",
        "-additional-ipaddress=10.0.0.1",
        "-additional-dnsname",
        "a.example",
    )
    tls("cert", "create", "--server", "--dc", "east", "--node", "n1", "--days", "3")
    tls("cert", "create", "-client")
    tls("cert", "create", "-cli")
    first, second = (_certificate(f"east-server-raftreg-{number}.pem") for number in range(2))
    assert ("server.east.consul", "localhost", "a.example", "127.0.0.1", "10.0.0.1") == names_of(first)
    assert "n1.server.east.consul" == names_of(second)[0]
    assert 2 == (second.not_valid_after_utc - datetime.now(UTC)).days
    assert ("cli.dc1.consul", "localhost") == names_of(_certificate("dc1-cli-raftreg-0.pem"))
    for name in ("dc1-client-raftreg-0", "east-server-raftreg-0"):
        files = Path(f"{name}.pem"), Path(f"{name}-key.pem")
        assert 0o600 == files[1].stat().st_mode & 0o777
        read_pair(*files, datetime.now(UTC)).load(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        _certificate(files[0]).verify_directly_issued_by(_certificate(CA[0]))


def test_files_are_never_overwritten_or_partly_written(tls):
    Path(CA[0]).write_text("mine")
    (said,) = tls("ca", "create", code=1)
    assert f"raftreg: {CA[0]} already exists: move it away, or use another directory" == said
    assert [Path(CA[0])] == list(Path().iterdir())


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (
            ("cert", "create", "--server"),
            1,
            "raftreg-agent-ca.pem does not exist. Pass `--ca` and `--key`",
        ),
        (("cert", "create"), 2, "choose the type of certificate: --server, --client or --cli"),
        (("cert", "create", "--cli", "--node", "a"), 2, "--node requires --server"),
        (("ca", "show"), 2, "no cluster key is configured"),
        (("ca", "show", "--cluster-key-file", "absent"), 2, "absent cannot be read"),
    ],
)
def test_missing_input_is_named_in_the_error(tls, words, code, said):
    (line,) = tls(*words, code=code)
    assert said in line


def test_client_ca_is_derived_for_each_cluster_key(tls, tmp_path):
    for name in ("first", "second"):
        assert 0 == CliRunner().invoke(raftreg, ["keygen", name]).exit_code
    shown = {name: tls("ca", "show", "--cluster-key-file", name) for name in ("first", "second")}
    Path("both").write_text(Path("first").read_text() + Path("second").read_text())
    both = tls("ca", "show", "--cluster-key-file", "both")
    assert shown["first"] + shown["second"] == both
    Path("ca.pem").write_text("\n".join(both))
    assert all(is_authority(one) for one in x509.load_pem_x509_certificates(Path("ca.pem").read_bytes()))


def test_config_check_validates_the_certificate(tls):
    tls("ca", "create")
    flags = ["--node", "n1", "--data-dir", "d", "--peers", "n1=127.0.0.1:8300", "--https", "127.0.0.1:8501"]
    files = ["--tls-cert-file", CA[0], "--tls-key-file", CA[1]]
    result = CliRunner().invoke(raftreg, ["config", "check", *flags, *files])
    assert 2 == result.exit_code
    assert "is the certificate of a CA, not of a server" in result.output
