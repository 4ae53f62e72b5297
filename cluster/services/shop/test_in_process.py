"""Tests the shop inside pytest's own process, with the node from pytest.ini and a mock of `stock`."""

import pytest
import respx
from fastapi.testclient import TestClient
from shop import app

from raftreg.client import Client


@pytest.mark.parametrize("currency", ["EUR", "USD"])
def test_an_offer_has_the_configured_currency(raftreg_session_cluster, currency):
    with Client(raftreg_session_cluster.addresses) as registry:
        registry.kv.put("shop/settings/currency", currency)
    with respx.mock(using="httpx", assert_all_called=False) as mock, TestClient(app) as browser:
        mock.route(host="testserver").pass_through()
        mock.get("http://stock/items/7").respond(json={"name": "book", "price": 20})
        assert browser.get("/offers/7").json() == {"name": "book", "price": f"20.00 {currency}"}
