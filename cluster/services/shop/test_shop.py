"""Tests of both services on a real cluster: `pytest cluster/services/shop`."""

import time

import httpx
import pytest

from raftreg.client import plugins


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "the condition did not hold within a minute"
        time.sleep(0.1)


@pytest.fixture(scope="module")
def http(registry, processes):
    wait_until(lambda: registry.lookup("stock") and len(registry.lookup("shop")) == 2)
    with httpx.Client(transport=plugins.httpx.ServiceTransport(registry, "shop"), timeout=30) as client:
        yield client


def price(http):
    return http.get("http://shop/offers/7").raise_for_status().json()["price"]


def test_an_offer_comes_from_stock(http):
    assert http.get("http://shop/offers/7").json()["name"] == "book"
    assert http.get("http://shop/offers/8").status_code == 404


def test_a_discount_needs_no_restart(registry, http):
    registry.kv.put("shop/settings/discount", "25")
    wait_until(lambda: price(http) == "15.00 EUR")


def test_another_instance_takes_over_the_job(registry, http, processes):
    wait_until(lambda: registry.kv.get("shop/jobs/reporter"))
    reporter = registry.kv.get("shop/jobs/reporter").text
    processes[int(reporter)].terminate()
    wait_until(lambda: registry.kv.get("shop/jobs/reporter").text != reporter)


def test_the_shop_survives_the_loss_of_the_raft_leader(cluster, registry, http):
    cluster.kill("leader")
    assert http.get("http://shop/offers/7").status_code == 200
    registry.kv.put("shop/settings/discount", "50")
    wait_until(lambda: price(http) == "10.00 EUR")
