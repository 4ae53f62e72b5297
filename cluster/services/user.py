"""The sample service "user". It stores users in the key-value store, so all replicas share them."""

import os
from uuid import uuid4

import registry
import tracing
from flask import Flask, request
from waitress import serve

app = Flask(__name__)
tracing.trace(app)


@app.post("/user")
def create():
    """Create a user from a JSON body with "name"."""
    body = request.get_json(force=True, silent=True)
    if not isinstance(body, dict) or not isinstance(body.get("name"), str) or not body["name"]:
        return {"error": 'send {"name": "..."}'}, 400
    user = {"id": uuid4().hex, "name": body["name"]}
    registry.save(f"user/{user['id']}", user)
    return user, 201


@app.get("/user")
def read():
    """Return the user given by ?id=."""
    if not (user_id := request.args.get("id")):
        return {"error": "missing user ID: use /user?id=..."}, 400
    user = registry.load(f"user/{user_id}") if user_id.isalnum() else None
    return user or ({"error": f"there is no user {user_id}"}, 404)


if __name__ == "__main__":
    serve(
        app, host=os.environ.get("SERVICE_BIND", "0.0.0.0"), port=int(os.environ.get("SERVICE_PORT", "5000"))
    )
