"""Commands that read, change and write a record do not undo a change that was made in between."""

import pytest
from click.testing import CliRunner

from raftreg.cli.acl.objects import ObjectKind
from raftreg.cli.root import raftreg
from tests.dev_node import DevNode
from tests.ui.registry_client import RegistryClient

pytestmark = pytest.mark.slow


def _update(address: str, secret: str, kind: str, key: str):
    environment = {"RAFTREG_HTTP_ADDR": address, "CONSUL_HTTP_TOKEN": secret}
    return CliRunner().invoke(
        raftreg, ["acl", kind, "update", "--id", key, "--description", "mine"], env=environment
    )


@pytest.fixture(scope="module")
def secret(node: DevNode) -> str:
    return RegistryClient(node.address).put("/v1/acl/bootstrap?mode=allow")["SecretID"]


@pytest.mark.parametrize("kind", ["policy", "role", "token"])
def test_an_update_fails_after_a_concurrent_change(node, secret, monkeypatch, kind):
    colleague = RegistryClient(node.address, secret)
    body = {} if kind == "token" else {"Name": "shop"}
    key = colleague.put(f"/v1/acl/{kind}", body)["AccessorID" if kind == "token" else "ID"]
    path = f"/v1/acl/{kind}/{key}"
    assert 0 == _update(node.address, secret, kind, key).exit_code
    read = ObjectKind.read

    def read_and_get_overtaken(*arguments):
        record = read(*arguments)
        colleague.put(path, body | {"Description": "theirs"})
        return record

    monkeypatch.setattr(ObjectKind, "read", read_and_get_overtaken)
    result = _update(node.address, secret, kind, key)
    assert 1 == result.exit_code
    assert "changed or deleted in the meantime" in result.stderr
    assert "theirs" == colleague.get(path)["Description"]


def test_during_an_upgrade_an_update_is_written_with_a_warning():
    with DevNode(**{"max-feature-level": "10"}) as held:
        secret = RegistryClient(held.address).put("/v1/acl/bootstrap?mode=allow")["SecretID"]
        result = _update(held.address, secret, "token", "anonymous")
    assert 0 == result.exit_code
    assert "mine" in result.stdout
    assert "cannot detect a concurrent change" in result.stderr
