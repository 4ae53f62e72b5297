"""Bad input gets one clear line, before anything is sent."""

import copy
import json
import pickle
import socket
from decimal import Decimal
from fractions import Fraction

import pytest

from raftreg.client import AsyncClient, Client, NoInstance, Unavailable
from raftreg.client.environment import node_urls, token_source
from raftreg.errors import ConfigError
from tests.client.following import Pool


@pytest.mark.parametrize(
    ("given", "environ", "urls"),
    [
        ("http://10.0.0.1:8500, 10.0.0.2:8500,", {}, ("http://10.0.0.1:8500", "http://10.0.0.2:8500")),
        (["https://n1"], {}, ("https://n1:443",)),
        (None, {"CONSUL_HTTP_ADDR": "n1:1", "RAFTREG_HTTP_ADDR": "n2:2,n2:2"}, ("http://n2:2",)),
        (None, {"CONSUL_HTTP_ADDR": "[::1]:8500"}, ("http://[::1]:8500",)),
        (None, {"RAFTREG_HTTP_SSL": "true"}, ("https://127.0.0.1:8501",)),
    ],
)
def test_addresses_come_from_the_argument_or_the_environment(given, environ, urls):
    assert urls == node_urls(given, environ)


@pytest.mark.parametrize("addresses", ["ftp://n1", "", [], "n1:99999"])
def test_invalid_address_is_rejected_at_construction(addresses):
    with pytest.raises(ConfigError):
        AsyncClient(addresses)


def test_token_file_can_be_replaced(tmp_path):
    file = tmp_path / "token"
    file.write_text("one\n")
    token = token_source(None, {"CONSUL_HTTP_TOKEN_FILE": str(file), "CONSUL_HTTP_TOKEN": "other"})
    assert "one" == token()
    file.write_text("two")
    assert "two" == token()
    assert "" == token_source(None, {})()
    with pytest.raises(
        ConfigError, match=r"^token= holds no token: expected only the SecretID, on one line$"
    ):
        token_source("a secret\nof two lines")
    file.unlink()
    with pytest.raises(ConfigError, match="token cannot be read: No such file or directory"):
        token()


def test_invalid_keys_and_ports_are_named_in_the_error():
    with Client("127.0.0.1:1") as registry:
        with pytest.raises(TypeError, match="the value of limit is int: write bytes or text"):
            registry.kv.put("limit", 5)
        with pytest.raises(ValueError, match='"web" at port 70000'):
            registry.registered("web", port=70000).__enter__()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("meta", {"version": 2}),
        ("tags", [2]),
        ("weight", 0),
        ("address", "0.0.0.0"),
        ("drain", "2"),
    ],
)
def test_a_registration_that_can_never_work_is_rejected_at_the_call(name, value):
    with pytest.raises((TypeError, ValueError), match=f"^`{name}` must"):
        AsyncClient("127.0.0.1:1").registered("web", port=1, **{name: value})


@pytest.mark.parametrize("options", [{"drain": Decimal("0.01")}, {"ttl": Decimal(10)}, {"weight": 2.0}])
def test_a_registration_takes_numbers_of_other_types(node, options):
    with socket.create_server(("127.0.0.1", 0)) as server, Client(node.address) as registry:
        port = server.getsockname()[1]
        with registry.registered("numbers", port=port, required=True, **{"drain": 0} | options):
            assert options.get("weight", 1) == registry.pick("numbers").weight


def test_an_empty_address_is_left_to_the_node(node):
    """On the node's own host, that gives the advertised address, whereas the client would register loopback."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        Client(node.address) as registry,
        registry.registered("unset", port=server.getsockname()[1], address="", drain=0),
    ):
        (row,) = json.loads(node.get("/v1/catalog/service/unset"))
    assert "" == row["ServiceAddress"]


def test_an_empty_string_is_no_tag(node):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        Client(node.address) as registry,
        registry.registered("untagged", port=server.getsockname()[1], tags="", drain=0),
    ):
        assert () == registry.pick("untagged").tags


def test_a_time_may_be_any_real_number(node):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        Client(node.address) as registry,
        registry.registered("fraction", port=server.getsockname()[1], drain=Fraction(1, 100)) as me,
        registry.lock("fraction", wait=Fraction(1, 2)) as lock,
    ):
        assert me.registered
        assert lock.held


def test_an_instance_id_may_be_any_string(node):
    class InstanceId(str):
        id = "web-1"

    with Client(node.address) as registry:
        assert Pool() == registry.config("any-string/", Pool, instance=InstanceId("web-1")).value


@pytest.mark.parametrize("key", [None, b"limit"])
@pytest.mark.parametrize("method", ["get", "list", "put", "delete", "history"])
def test_a_key_that_is_not_text_is_rejected(node, method, key):
    """Otherwise the call would succeed, for the key `None` or `b'limit'`."""
    arguments = [key, "5"] if method == "put" else [key]
    with Client(node.address) as registry, pytest.raises(TypeError, match="a key must be a string"):
        getattr(registry.kv, method)(*arguments)


@pytest.mark.parametrize("timeout", ["5", float("nan")])
def test_a_timeout_that_is_not_a_number_is_rejected_at_construction(timeout):
    with pytest.raises(ValueError, match="`timeout` must be a number of seconds"):
        Client(timeout=timeout)


def test_a_timeout_of_none_means_no_limit(node):
    with Client(node.address, timeout=None) as registry:
        assert len(registry.lookup("unregistered")) == 0
        registry.kv.put("unlimited", "1")
        assert registry.kv.get("unlimited").text == "1"


@pytest.mark.parametrize("client_type", [Client, AsyncClient])
@pytest.mark.parametrize("duplicate", [pickle.dumps, copy.deepcopy])
def test_pickling_a_client_says_what_to_do_instead(client_type, duplicate):
    with pytest.raises(TypeError, match="Create one in each process"):
        duplicate(client_type("127.0.0.1:1"))


def test_a_registration_may_have_a_ttl_of_weeks(node):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        Client(node.address) as registry,
        registry.registered("weeks", port=server.getsockname()[1], ttl=14 * 24 * 3600, drain=0) as me,
    ):
        assert me.registered


@pytest.mark.parametrize(("name", "value"), [("by", "random"), ("tag", ["v2"]), ("prefer", "zone")])
async def test_pick_names_an_invalid_option_before_it_sends_a_request(name, value):
    with pytest.raises(TypeError, match=f"^{name} must"):
        Client("127.0.0.1:1").pick("web", **{name: value})
    with pytest.raises(TypeError, match=f"^{name} must"):
        await AsyncClient("127.0.0.1:1").pick("web", **{name: value})
    with pytest.raises(TypeError, match=f"^{name} must"):
        AsyncClient("127.0.0.1:1").using("web", **{name: value})


def test_a_list_of_tags_is_not_taken_for_a_tag_that_no_instance_has(node):
    with Client(node.address) as registry:
        with pytest.raises(TypeError, match="tag must be a string"):
            registry.lookup("web", tag=["v2"])
        with pytest.raises(TypeError, match="tag must be a string"):
            next(registry.watch("web", tag=["v2"]))
        with pytest.raises(TypeError, match="tag must be a string"):
            registry.on_change("web", print, tag=["v2"])


@pytest.mark.parametrize(
    "error", [Unavailable("GET /v1/kv/a", 5.0, "(refused,)"), NoInstance("web", "(refused,)")]
)
def test_error_has_a_message_after_celery_has_replaced_an_argument_with_text(error):
    assert str(error).endswith("; (refused,)")


def test_false_as_cas_writes_unconditionally_with_a_warning(node, caplog):
    with Client(node.address) as registry:
        registry.kv.put("cas/false", "first", cas=0)
        assert not caplog.text
        registry.kv.put("cas/false", "second", cas=False)
        assert "second" == registry.kv.get("cas/false").text
        registry.kv.delete("cas/false", cas=False)
    assert 2 == caplog.text.count("'cas/false' unconditionally")


@pytest.mark.parametrize("recurse", [0, ""])
def test_any_false_value_of_recurse_deletes_only_one_key(node, recurse):
    with Client(node.address) as registry:
        registry.kv.put("recurse/1", "a")
        registry.kv.put("recurse/10", "b")
        registry.kv.delete("recurse/1", recurse=recurse)
        assert ["recurse/10"] == [entry.key for entry in registry.kv.list("recurse/")]
