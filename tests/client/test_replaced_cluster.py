"""Data that was lost with its cluster is not taken for deleted."""

import dataclasses
import json
import socket
from dataclasses import replace

import aiohttp
import pytest

from raftreg.client import Client, TooOld, Unavailable
from raftreg.client.failover import Reply
from raftreg.client.services import discovery
from tests.client.conftest import Registrar
from tests.client.following import Consumer, Follower, Pool, call, eventually, fill, logged, register
from tests.dev_node import DevNode

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_waits")]


@pytest.mark.parametrize("sends_id", [True, False])
def test_lost_data_stays_until_the_new_cluster_has_its_own(monkeypatch, sends_id):
    monkeypatch.setattr(discovery, "INSTANCES", replace(discovery.INSTANCES, refill_s=0.3))
    if not sends_id:
        monkeypatch.setattr(Reply, "cluster_id", "")
    with DevNode() as old:
        for number in range(20):  # so that the new cluster's indexes are lower
            call(old, "PUT", "kv/other", number)
        fill(old)
        registry = Client(old.address)
        program = Follower(registry)
        events = Consumer(registry.events(since=registry.kv.get("pool/size").modify_index))
        eventually(lambda: events.values)
    with DevNode(http=old.address) as new, registry:
        eventually(lambda: len(program.errors("was replaced")) == 3)
        program.assert_first_data()
        eventually(lambda: isinstance(events.error, TooOld))
        with pytest.raises(Unavailable, match="was replaced"):
            registry.lookup("db", max_age=0)

        register(new, 2)
        eventually(lambda: program.ports() == [2])
        registry.kv.put("pool/size", "6")
        eventually(lambda: program.settings.value == Pool(6, "7"))
        assert program.errors("pool/name")
        registry.kv.put("pool/name", "8")
        eventually(lambda: registry.health().ok)
        registry.kv.delete("pool/", recurse=True)
        eventually(lambda: program.settings.value == Pool())


def test_settings_do_not_miss_a_lock_that_was_lost_with_its_cluster(tmp_path):
    with DevNode() as old, Client(old.address, cache_dir=tmp_path) as registry:
        registry.kv.put("pool/size", "5")
        with registry.lock("pool/job"):
            registry.config("pool/", Pool).close()
    with DevNode(http=old.address), Client(old.address, cache_dir=tmp_path) as registry:
        registry.kv.put("pool/size", "6")
        assert 6 == registry.config("pool/", Pool).value.size
        assert registry.health().ok


def test_events_notice_a_new_cluster_with_higher_indexes():
    with DevNode() as old:
        registry = Client(old.address)
        events = registry.events(since=registry.kv.put("a", "1") - 1, kind="key")
        next(events)
    with DevNode(http=old.address), registry:
        for number in range(20):
            newest = registry.kv.put("a", str(number))
        with pytest.raises(TooOld) as caught:
            next(events)
        assert caught.value.newest >= newest


def test_restored_backup_is_an_ordinary_change(caplog):
    with Registrar() as node, Client(node.address) as registry:
        empty_backup = node.get("/v1/snapshot")
        fill(node)
        program = Follower(registry)
        staged = registry.config("pool/", Pool, instance="db-1")
        node._ask("PUT", "/v1/snapshot", empty_backup)
        eventually(lambda: program.settings.value == Pool())
        eventually(lambda: staged.value == Pool())
        eventually(lambda: program.ports() == [])
        eventually(lambda: len(program.deleted_keys()) == 2)
    assert [] == logged(caplog, "WARNING")


def test_registration_replaces_the_restored_record_of_an_earlier_run(monkeypatch):
    monkeypatch.setattr("raftreg.client.serving.restores._CHECK_S", 0.0)
    with (
        Registrar() as node,
        Client(node.address) as registry,
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        options = {"port": listener.getsockname()[1], "ttl": 1, "drain": 0}
        with registry.registered("shop", tags="v1", **options):
            backup = node.get("/v1/snapshot")
        with registry.registered("shop", tags="v2", **options):
            # The first heartbeat and its check for a restore are over once a further request has begun.
            requests = registry.stats.requests
            eventually(lambda: registry.stats.requests > requests + 2)
            node._ask("PUT", "/v1/snapshot", backup)
            eventually(lambda: registry.lookup("shop", tag="v2", max_age=0))
            assert () == registry.lookup("shop", tag="v1").all


def test_identity_keeps_its_intentions_and_takes_the_new_certificate():
    intention = "connect/intentions/exact?source=web&destination=db"
    with DevNode() as old:
        call(old, "PUT", "connect/ca/configuration", {})
        call(old, "PUT", intention, {"Action": "allow"})
        registry = Client(old.address)
        identity = registry.identity("db")
        old_leaf = identity._leaf_pem
    with DevNode(http=old.address) as new, registry:
        eventually(lambda: all(watch.error for watch in registry.health().watches))
        assert identity._roots_pem, "a cluster without a mesh does not take the roots away"
        call(new, "PUT", "connect/ca/configuration", {})
        eventually(lambda: any("replaced" in str(watch.error) for watch in registry.health().watches))
        eventually(lambda: identity._leaf_pem != old_leaf)
        assert {"web": True} == identity._rules
        call(new, "PUT", intention, {"Action": "deny"})
        eventually(lambda: registry.health().ok)
        assert {"web": False} == identity._rules


def fill_cache(node, directory):
    fill(node)
    with Client(node.address, cache_dir=directory) as registry:
        Follower(registry)
        # The lookup and the settings each store their result and their cluster's ID.
        # The settings also store their valid values.
        eventually(lambda: len(list(directory.glob("*.json"))) == 5)


def test_disk_cache_outlives_the_cluster(tmp_path):
    with DevNode() as old:
        fill_cache(old, tmp_path)
    with DevNode(http=old.address):
        for _ in range(2):
            with Client(old.address, cache_dir=tmp_path) as registry:
                assert Pool(5, "7") == registry.config("pool/", Pool).value
                assert 1 == len(registry.lookup("db"))
                eventually(lambda: not registry.health().ok)


def test_restart_keeps_a_setting_that_a_partly_filled_cluster_lacks(tmp_path):
    with DevNode() as old:
        fill_cache(old, tmp_path)
    with DevNode(http=old.address) as new:
        call(new, "PUT", "kv/pool/name", 8)
        for _ in range(2):
            with Client(old.address, cache_dir=tmp_path) as registry:
                settings = registry.config("pool/", Pool)
                eventually(lambda settings=settings: settings.value.name == "8")
                assert 5 == settings.value.size
                eventually(lambda: "lacks pool/size" in str(registry.health().watches[0].error))


def test_cached_settings_survive_a_new_cluster_at_another_address(tmp_path):
    with DevNode() as old, DevNode() as new:
        fill_cache(old, tmp_path)
        with Client(new.address, cache_dir=tmp_path) as registry:
            assert Pool(5, "7") == registry.config("pool/", Pool).value
            assert not registry.health().ok


def test_another_model_of_the_prefix_does_not_erase_cached_settings(tmp_path):
    other_model = dataclasses.make_dataclass("Other", [("colour", str, "")])
    with DevNode() as old, DevNode() as new:
        fill_cache(old, tmp_path)
        with Client(new.address, cache_dir=tmp_path) as registry:
            registry.config("pool/", other_model)
            assert Pool(5, "7") == registry.config("pool/", Pool).value


def test_disk_cache_does_not_undo_a_deletion(tmp_path):
    with DevNode() as node:
        fill_cache(node, tmp_path)
        call(node, "DELETE", "kv/pool/?recurse")
        with Client(node.address, cache_dir=tmp_path) as registry:
            settings = registry.config("pool/", Pool)
            eventually(lambda: settings.value == Pool())
            assert registry.health().ok


async def test_all_nodes_send_the_same_cluster_id_on_every_kind_of_response(trio):
    cluster_id = json.loads(trio.get("/v1/raftreg/status"))["ClusterID"]
    async with aiohttp.ClientSession() as session:
        for address in trio.address.split(","):
            for method, path in [
                ("PUT", "kv/a"),
                ("GET", "kv/a"),
                ("GET", "health/service/a"),
                ("GET", "nothing"),
            ] * 2:
                async with session.request(method, f"http://{address}/v1/{path}") as response:
                    assert cluster_id == response.headers["X-Raftreg-Cluster-ID"]
