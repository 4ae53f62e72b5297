"""A WSGI application that leaves the client's thread `BUSY` with work to do when uWSGI wants to fork."""

import ctypes
import json
import os
import queue
import threading
import time

import uwsgi

from raftreg.client import Client
from raftreg.client.process.loop_thread import shared_loop_thread

DELAY_US = 200_000


def slow_callback(instances):
    thread_ids.put(threading.get_native_id())
    time.sleep(DELAY_US / 1e6)
    registry.kv.get("limit")  # This needs the loop, which the fork pauses.


def delay_thread_exit():
    """Let this thread sleep after its last Python code, as if a busy machine had preempted it there."""
    libc = ctypes.CDLL(None)
    key = ctypes.c_uint()
    libc.pthread_key_create(ctypes.byref(key), libc.usleep)
    libc.pthread_setspecific(key, ctypes.c_void_p(DELAY_US))
    thread_ids.put(threading.get_native_id())


def inspect_master():
    seen["thread_was_running"] = os.path.exists(f"/proc/{uwsgi.masterpid()}/task/{thread_id}")


def application(environ, start_response):
    start_response("200 OK", [])
    return [json.dumps(seen).encode()]


seen = {}
thread_ids = queue.SimpleQueue()
registry = Client()
if os.environ["BUSY"] == "callback":
    registry.on_change("order", slow_callback)
else:
    shared_loop_thread().call_soon(delay_thread_exit)
thread_id = thread_ids.get()
uwsgi.post_fork_hook = inspect_master
