"""The client takes certificates as arguments, and reads its credential files again when they change."""

import asyncio
import ssl
from functools import partial

import pytest

from raftreg.cli.common.environment import find_token
from raftreg.client import AsyncClient, Client, Unavailable
from raftreg.client.environment import ReloadingTls, tls_source, token_source
from raftreg.errors import ConfigError
from tests.asynchronous import until
from tests.certificates import Authority
from tests.client.following import logged
from tests.client.nodes import answering, nodes


@pytest.mark.slow
async def test_renewed_ca_and_client_certificate_are_used(tmp_path):
    old_ca = Authority(tmp_path)
    own = old_ca.issue("client")
    new_ca = Authority(tmp_path, "new")
    served = new_ca.issue("server")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=new_ca.files.certificate)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(served.certificate, served.key)
    files = {"ca_file": old_ca.files.certificate, "client_cert": own.certificate, "client_key": own.key}
    async with (
        nodes(answering(404), tls=context) as found,
        AsyncClient(found.urls, timeout=2, **files) as registry,
    ):
        with pytest.raises(Unavailable, match="not trusted"):
            await registry.kv.get("a")
        new_ca.issue("client")
        new_ca.files.certificate.replace(old_ca.files.certificate)
        assert await registry.kv.get("a") is None


def test_broken_renewal_keeps_the_previous_certificates_and_warns_once(tmp_path):
    file = Authority(tmp_path).files.certificate
    warnings = []
    current = ReloadingTls({"RAFTREG_CACERT": str(file)}, warn=warnings.append)
    first = current()
    file.write_text("half a file")
    assert [first] * 3 == [current() for _ in range(3)]
    assert 1 == len(warnings)


def test_end_of_a_broken_renewal_is_logged_once(tmp_path, caplog):
    caplog.set_level("INFO", "raftreg.client")
    file = Authority(tmp_path).files.certificate
    usable = file.read_text()
    current = ReloadingTls({"RAFTREG_CACERT": str(file)})
    for text in (usable, "half a file", usable, usable + "\n"):
        file.write_text(text)
        current()
        current()
    assert ["The certificate files are usable again."] == logged(caplog, "INFO")


@pytest.mark.parametrize("argument", ["ca_file", "client_cert", "client_key"])
def test_missing_file_is_rejected_at_the_call(tmp_path, argument):
    with pytest.raises(ConfigError, match="absent does not exist"):
        Client("https://127.0.0.1:1", **{argument: tmp_path / "absent"})


def test_certificates_for_plain_http_are_rejected(tmp_path):
    with pytest.raises(ConfigError, match="https://"):
        Client("127.0.0.1:1", ca_file=Authority(tmp_path).files.certificate)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_token_file_may_have_a_byte_order_mark(tmp_path, encoding):
    file = tmp_path / "token"
    file.write_text("secret\r\n", encoding=encoding)
    assert "secret" == token_source(None, {}, str(file))()


@pytest.mark.parametrize("create", [partial(token_source, None), find_token])
def test_token_file_may_be_empty_while_it_is_rewritten(tmp_path, create):
    file = tmp_path / "token"
    file.write_text("old")
    token = create({"RAFTREG_HTTP_TOKEN_FILE": str(file)})
    assert "old" == token()
    file.write_text("")
    assert "old" == token()
    file.write_text("new")
    assert "new" == token()


@pytest.mark.slow
async def test_waiting_lock_recovers_only_once_its_token_file_is_back(node, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("raftreg.client.locking.session.RENEWALS_PER_TTL", 10)
    monkeypatch.setattr("raftreg.client.locking.session._FAILOVER_S", 0)
    caplog.set_level("INFO", "raftreg.client")
    file = tmp_path / "token"
    file.write_text("secret")
    monkeypatch.setenv("RAFTREG_HTTP_TOKEN_FILE", str(file))
    async with AsyncClient(node.address, token="") as holder, holder.lock("standby/lock"):
        async with AsyncClient(node.address) as standby:
            waiting = asyncio.create_task(standby.lock("standby/lock").__aenter__())
            await asyncio.sleep(0.5)
            file.unlink()
            await until(lambda: logged(caplog, "WARNING", "cannot be read"))
            # This ends the blocking query that began while the file existed.
            await holder.kv.put("standby/lock", "changed")
            await asyncio.sleep(0.3)
            assert [] == logged(caplog, "INFO")
            file.write_text("secret")
            await until(lambda: logged(caplog, "INFO", "has recovered"))
        with pytest.raises(RuntimeError, match="was closed"):
            await waiting


def test_relative_token_file_is_found_after_a_change_of_directory(tmp_path, monkeypatch):
    (tmp_path / "token").write_text("secret")
    monkeypatch.chdir(tmp_path)
    token = token_source(None, {"RAFTREG_HTTP_TOKEN_FILE": "token"})
    monkeypatch.chdir(tmp_path.parent)
    assert "secret" == token()


def test_relative_ca_file_in_the_environment_is_found_after_a_change_of_directory(tmp_path, monkeypatch):
    certificate = Authority(tmp_path).files.certificate
    monkeypatch.chdir(certificate.parent)
    monkeypatch.setenv("RAFTREG_CACERT", certificate.name)
    current = tls_source(["https://127.0.0.1:1"], None, None, None)
    monkeypatch.chdir(certificate.parent.parent)
    assert 1 == len(current().context.get_ca_certs())
