"""A WSGI application with a callback. `PATCH` says when it calls gevent's `patch_all`, if at all."""

import os

from gevent import monkey

if os.environ["PATCH"] == "first":
    monkey.patch_all()

import json
import time
from dataclasses import dataclass

from raftreg.client import Client, plugins

SERVICE = os.environ["SERVICE"]


@dataclass
class Settings:
    limit: int = 0


def record(settings):
    time.sleep(0.01)  # A greenlet continues only if its thread runs gevent's hub.
    limits.append(settings.limit)


def is_ready():
    return limits[-1] != 2


def describe(environ, start_response):
    registry.kv.get(f"{SERVICE}/limit")
    start_response("200 OK", [])
    return [json.dumps({"limit": limits[-1], "pid": os.getpid()}).encode()]


limits = []
registry = Client()
registry.config(f"{SERVICE}/", Settings).on_change(record)
while not limits:
    time.sleep(0.01)
application = plugins.wsgi.registered(
    describe, SERVICE, port=int(os.environ["PORT"]), registry=registry, ttl=2, drain=0.1, ready=is_ready
)

if os.environ["PATCH"] == "last":
    monkey.patch_all()
