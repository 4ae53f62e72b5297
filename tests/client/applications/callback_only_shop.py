"""A WSGI application under gevent that has no plugin, and never calls the client in a request."""

from gevent import monkey

monkey.patch_all()

import json  # noqa: E402
import os  # noqa: E402
from dataclasses import dataclass  # noqa: E402

from raftreg.client import Client  # noqa: E402


@dataclass
class Settings:
    limit: int = 0


def application(environ, start_response):
    start_response("200 OK", [])
    return [json.dumps({"limit": versions[-1].limit, "pid": os.getpid()}).encode()]


versions = []
Client().config(os.environ["SERVICE"] + "/", Settings).on_change(versions.append)
