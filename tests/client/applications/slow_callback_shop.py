"""A WSGI application whose callback is still running when the server forks its workers."""

import json
import os
import threading
import time
from dataclasses import dataclass

from raftreg.client import Client

MASTER_PID = os.getpid()


@dataclass
class Settings:
    limit: int = 0


def record(settings):
    if os.getpid() == MASTER_PID:
        has_begun.set()
        time.sleep(600)
    limits.append(settings.limit)


def application(environ, start_response):
    start_response("200 OK", [])
    return [json.dumps({"limit": limits[-1], "pid": os.getpid()}).encode()]


limits = [None]
has_begun = threading.Event()
Client().config(os.environ["SERVICE"] + "/", Settings).on_change(record)
has_begun.wait()
