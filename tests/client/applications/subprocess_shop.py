"""A WSGI application that starts a subprocess for each request, and does not import gevent."""

import json
import os
import subprocess

from raftreg.client import Client, plugins

SERVICE = os.environ["SERVICE"]


def describe(environ, start_response):
    before = registry.kv.get(f"{SERVICE}/limit")
    subprocess.run(["true"], check=True)
    after = registry.kv.get(f"{SERVICE}/limit")
    start_response("200 OK", [])
    return [json.dumps({"before": before.text, "after": after.text}).encode()]


registry = Client()
application = plugins.wsgi.registered(describe, SERVICE, port=int(os.environ["PORT"]), registry=registry)
