"""Commands that read, change and write a record do not undo a change that was made in between."""

from urllib.error import HTTPError

import pytest
from click.testing import CliRunner

from raftreg.cli.acl.objects import ObjectKind
from raftreg.cli.common.transport import Client
from raftreg.cli.root import raftreg
from raftreg.model.acl import MANAGEMENT, READ_ONLY
from tests.dev_node import DevNode
from tests.jwts import Issuer
from tests.ui.registry_client import RegistryClient

pytestmark = pytest.mark.slow
RECORDS = {
    "policy": {"Name": "shop"},
    "role": {"Name": "shop"},
    "token": {},
    "auth-method": {"Name": "ci", "Type": "jwt", "Config": Issuer().config},
    "binding-rule": {"AuthMethod": "ci", "BindType": "service", "BindName": "web"},
}


def _run(address: str, secret: str, *words: str):
    environment = {"RAFTREG_HTTP_ADDR": address, "CONSUL_HTTP_TOKEN": secret}
    return CliRunner().invoke(raftreg, words, env=environment)


def _update(address: str, secret: str, kind: str, key: str):
    option = "--name" if kind == "auth-method" else "--id"
    return _run(address, secret, "acl", kind, "update", option, key, "--description", "mine")


def _check_conditional_delete(colleague: RegistryClient, path: str, index: int) -> None:
    for cas, status in ((index - 1, "409"), (0, "409"), ("x", "400")):
        with pytest.raises(HTTPError, match=status) as refused:
            colleague.put(f"{path}?cas={cas}", method="DELETE")
        refused.value.close()
    assert colleague.put(f"{path}?cas={index}", method="DELETE")


@pytest.fixture(scope="module")
def secret(node: DevNode) -> str:
    return RegistryClient(node.address).put("/v1/acl/bootstrap?mode=allow")["SecretID"]


@pytest.mark.parametrize("kind", RECORDS)
def test_an_update_or_deletion_fails_after_a_concurrent_change(node, secret, monkeypatch, kind):
    colleague = RegistryClient(node.address, secret)
    if kind == "binding-rule":
        colleague.put("/v1/acl/auth-method", RECORDS["auth-method"])
    body = RECORDS[kind]
    key = colleague.put(f"/v1/acl/{kind}", body)[
        {"token": "AccessorID", "auth-method": "Name"}.get(kind, "ID")
    ]
    path = f"/v1/acl/{kind}/{key}"
    result = _update(node.address, secret, kind, key)
    assert (0, "") == (result.exit_code, result.stderr)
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
    _check_conditional_delete(colleague, path, colleague.get(path)["ModifyIndex"])


def test_during_an_upgrade_an_update_is_written_with_a_warning():
    with DevNode(**{"max-feature-level": "10"}) as held:
        secret = RegistryClient(held.address).put("/v1/acl/bootstrap?mode=allow")["SecretID"]
        result = _update(held.address, secret, "token", "anonymous")
    assert 0 == result.exit_code
    assert "mine" in result.stdout
    assert "cannot detect a concurrent change" in result.stderr


def test_an_update_warns_if_the_node_ignores_cas(node, secret, monkeypatch):
    put = Client.put
    monkeypatch.setattr(
        Client, "put", lambda client, path, body, _parameters, **options: put(client, path, body, **options)
    )
    result = _update(node.address, secret, "token", "anonymous")
    assert 0 == result.exit_code
    assert "cannot detect a concurrent change" in result.stderr


def test_the_first_update_of_a_built_in_policy_is_no_conflict():
    with DevNode() as fresh:
        secret = RegistryClient(fresh.address).put("/v1/acl/bootstrap?mode=allow")["SecretID"]
        for policy in (READ_ONLY, MANAGEMENT):
            result = _update(fresh.address, secret, "policy", policy)
            assert (0, "") == (result.exit_code, result.stderr)


def test_a_key_rule_is_deleted_only_at_its_index(node, secret):
    colleague = RegistryClient(node.address, secret)
    path = "/v1/raftreg/kv/rules/app/"
    colleague.put(path, {})
    _check_conditional_delete(colleague, path, colleague.get(path)[0]["ModifyIndex"])


def test_allowing_a_call_keeps_a_description_that_was_written_in_between(node, secret, monkeypatch):
    colleague = RegistryClient(node.address, secret)
    colleague.put("/v1/connect/ca/configuration", {})
    path = "/v1/connect/intentions/exact?source=web&destination=db"
    descriptions = ["created", "changed"]
    put = Client.put

    def get_overtaken_and_put(*arguments, **options):
        if descriptions:
            colleague.put(path, {"Action": "deny", "Description": descriptions.pop(0)})
        return put(*arguments, **options)

    monkeypatch.setattr(Client, "put", get_overtaken_and_put)
    assert 0 == _run(node.address, secret, "intention", "allow", "web", "db").exit_code
    stored = colleague.get(path)
    assert ("allow", "changed") == (stored["Action"], stored["Description"])
