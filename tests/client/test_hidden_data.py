"""Data that ACLs hide is not taken for deleted."""

from dataclasses import dataclass

import pytest

from raftreg.client import Client, Denied
from tests.client.following import Consumer, Follower, Pool, call, eventually, fill, logged
from tests.dev_node import DevNode

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_waits")]


KEYS = 'key_prefix "" { policy = "read" }\n'
SERVICES = 'service_prefix "" { policy = "read" }\n'
NODES = 'node_prefix "" { policy = "read" }\n'
EVERYTHING = KEYS + SERVICES + NODES
ANONYMOUS = "00000000-0000-0000-0000-000000000002"


class Secured:
    """A filled node with default deny, and a token whose rules a test can change."""

    def __init__(self, node):
        self.node = node
        fill(node)
        self._root = call(node, "PUT", "acl/bootstrap")["SecretID"]
        self.call("PUT", "raftreg/acl/mode", {"Mode": "deny"})
        self._policy = self.call("PUT", "acl/policy", {"Name": "app", "Rules": EVERYTHING})["ID"]
        self.call("PUT", f"acl/token/{ANONYMOUS}", {"Policies": [{"Name": "app"}]})
        self.token = self.new_token()

    def call(self, method, path, body=None):
        return call(self.node, method, path, body, self._root)

    def new_token(self):
        return self.call("PUT", "acl/token", {"Policies": [{"Name": "app"}]})

    def allow(self, rules):
        self.call("PUT", f"acl/policy/{self._policy}", {"Name": "app", "Rules": rules})

    def client(self):
        return Client(self.node.address, token=self.token["SecretID"])


@pytest.fixture
def secured():
    with DevNode(acl="allow") as node:
        yield Secured(node)


@pytest.mark.parametrize("is_anonymous", [False, True])
@pytest.mark.parametrize("remaining", [NODES, SERVICES + 'key "pool/size" { policy = "read" }'])
def test_data_outlives_the_loss_of_a_permission(secured, caplog, remaining, is_anonymous):
    with Client(secured.node.address) if is_anonymous else secured.client() as registry:
        program = Follower(registry)
        secured.allow(remaining)
        eventually(lambda: len(program.errors("the token lacks")) == 3)
        program.assert_first_data()
        with pytest.raises(Denied):
            registry.lookup("db", max_age=0)
        secured.allow(EVERYTHING)
        eventually(lambda: len(logged(caplog, "INFO", "recovered")) == 3)
        assert registry.health().ok
        program.assert_first_data()
    assert 3 == len(logged(caplog, "WARNING"))


def test_deletion_is_seen_beside_a_hidden_key(secured):
    with secured.client() as registry:
        program = Follower(registry)
        secured.allow(EVERYTHING + 'key "pool/name" { policy = "deny" }')
        secured.call("DELETE", "kv/pool/size")
        eventually(lambda: program.settings.value == Pool(0, "7"))
        eventually(program.deleted_keys)
        assert ["pool/size"] == program.deleted_keys()


def test_first_read_does_not_take_hidden_for_empty(secured, caplog):
    @dataclass
    class Required:
        size: int

    secured.allow(NODES)
    with secured.client() as registry:
        with pytest.raises(Denied, match='service:read "db"'):
            registry.lookup("db")
        assert () == registry.kv.list("pool/") == registry.kv.list("pool/")
        assert 1 == len(logged(caplog, "WARNING", "may hide the keys"))
        assert Pool() == registry.config("pool/", Pool).value
        assert 1 == len(logged(caplog, "WARNING", "use their defaults"))
        with pytest.raises(Denied):
            registry.config("pool/", Required)
        Consumer(registry.events(under="pool/"))
        eventually(lambda: logged(caplog, "WARNING", "event stream"))


@pytest.mark.parametrize("is_anonymous", [False, True])
def test_settings_report_a_key_that_was_never_visible(secured, is_anonymous):
    secured.allow('key "pool/size" { policy = "read" }')
    with Client(secured.node.address) if is_anonymous else secured.client() as registry:
        assert Pool(5) == registry.config("pool/", Pool).value
        assert 'key:read "pool/name"' in registry.health().watches[0].error


def test_watches_recover_once_a_deleted_token_is_replaced(secured, tmp_path, monkeypatch):
    file = tmp_path / "token"
    file.write_text(secured.token["SecretID"])
    monkeypatch.setenv("RAFTREG_HTTP_TOKEN_FILE", str(file))
    with Client(secured.node.address) as registry:
        program = Follower(registry)
        events = Consumer(registry.events(since=registry.kv.get("pool/size").modify_index, kind="key"))
        eventually(lambda: events.values)
        secured.call("DELETE", f"acl/token/{secured.token['AccessorID']}")
        eventually(lambda: len(program.errors("valid token")) == 4)
        secured.call("PUT", "kv/pool/size", 6)
        file.write_text(secured.new_token()["SecretID"])
        eventually(lambda: registry.health().ok)
        assert 6 == program.settings.value.size
        eventually(lambda: events.values[-1].fields["Key"] == "pool/size")


@pytest.mark.parametrize("prefix", ["pool/", "pool"])
def test_hidden_key_that_is_not_a_setting_is_no_problem(secured, caplog, prefix):
    secured.call("PUT", "kv/pool/secret", 1)
    secured.allow(KEYS + 'key "pool/secret" { policy = "deny" }')
    with secured.client() as registry:
        settings = registry.config(prefix, Pool)
        secured.call("DELETE", "kv/pool/size")
        secured.call("DELETE", "kv/pool/name")
        eventually(lambda: settings.value == Pool())
        assert () == registry.kv.list(prefix)
        assert registry.health().ok
    assert [] == logged(caplog, "WARNING")


def test_token_for_a_part_of_a_prefix_is_healthy_until_it_loses_that_part(secured):
    secured.allow('key "pool/size" { policy = "read" }')
    with secured.client() as registry:
        keys = Consumer(registry.kv.watch("pool/"))
        Consumer(registry.events(under="pool/"))
        eventually(lambda: keys.values and not registry.health().ok)  # The stream has seen no key yet.
        secured.call("DELETE", "kv/pool/size")
        eventually(lambda: keys.values[-1].deleted and registry.health().ok)
        assert () == registry.kv.list("pool/")
        secured.allow(NODES)
        eventually(lambda: not registry.health().ok)


def test_visible_settings_are_cached_beside_a_hidden_one(secured, tmp_path):
    secured.allow('key "pool/size" { policy = "read" }')
    with Client(secured.node.address, token=secured.token["SecretID"], cache_dir=tmp_path) as registry:
        registry.config("pool/", Pool)
        eventually(lambda: list(tmp_path.glob("config*.json")))
    with Client(secured.node.address, token="unknown", cache_dir=tmp_path) as registry:
        assert Pool(5) == registry.config("pool/", Pool).value


def test_a_restarted_program_keeps_a_cached_setting_that_is_now_hidden(secured, tmp_path):
    for rules in (KEYS, KEYS + 'key "pool/size" { policy = "deny" }'):
        secured.allow(rules)
        with Client(secured.node.address, token=secured.token["SecretID"], cache_dir=tmp_path) as registry:
            assert 5 == registry.config("pool/", Pool).value.size


def test_rule_for_the_anonymous_token_hides_data_under_default_allow(secured):
    secured.call("PUT", "raftreg/acl/mode", {"Mode": "allow"})
    with Client(secured.node.address) as registry:
        program = Follower(registry)
        secured.allow('key_prefix "pool/" { policy = "deny" }\nservice "db" { policy = "deny" }')
        eventually(
            lambda: program.settings.value != Pool(5, "7") or len(program.errors("the token lacks")) == 3
        )
        program.assert_first_data()
        Consumer(registry.events(under="pool/"))
        eventually(lambda: len(program.errors("the token lacks")) == 4)
