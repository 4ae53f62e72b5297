"""The sample service "order". It discovers and calls the service "user" to validate each order."""

import os
import random
from uuid import uuid4

import messages
import registry
import requests
import tracing
from flask import Flask, request
from waitress import serve

app = Flask(__name__)
tracing.trace(app)


def fetch_user(user_id):
    """Try the instances of "user" in random order. Return the first response below 500, or None."""
    # With `raftreg run --mesh`, the sidecar picks the instance.
    proxy = os.environ.get("SERVICE_PROXY")
    instances = [proxy] if proxy else registry.find("user")
    for address in random.sample(instances, len(instances)):
        try:
            response = requests.get(
                f"http://{address}/user", params={"id": user_id}, headers={"Host": "user"}, timeout=(1, 20)
            )
            if response.status_code < 500:
                return response
        except requests.RequestException as error:
            print(error, flush=True)
    return None


@app.post("/order")
def create():
    """Create an order from a JSON body with "user" (a user ID) and "item"."""
    body = request.get_json(force=True, silent=True)
    if not isinstance(body, dict) or not all(
        isinstance(body.get(k), str) and body[k] for k in ("user", "item")
    ):
        return {"error": 'send {"user": "ID", "item": "..."}'}, 400
    response = fetch_user(body["user"])
    if response is None:
        return {"error": "the user service is unavailable: try again later"}, 503
    if response.status_code == 403:
        return {"error": "no intention allows calls from order to user"}, 502
    if not response.ok:
        return response.json(), response.status_code
    order = {"id": uuid4().hex, "user": response.json(), "item": body["item"]}
    registry.save(f"order/{order['id']}", order)
    messages.publish("order.created", order)
    return order, 201


@app.get("/order")
def read():
    """Return the order given by ?id=."""
    if not (order_id := request.args.get("id")):
        return {"error": "missing order ID: use /order?id=..."}, 400
    order = registry.load(f"order/{order_id}") if order_id.isalnum() else None
    return order or ({"error": f"there is no order {order_id}"}, 404)


if __name__ == "__main__":
    serve(
        app, host=os.environ.get("SERVICE_BIND", "0.0.0.0"), port=int(os.environ.get("SERVICE_PORT", "5000"))
    )
