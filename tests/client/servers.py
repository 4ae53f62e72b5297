"""Runs the programs in `applications` under real servers."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import urllib.request
from contextlib import contextmanager, suppress
from http.client import HTTPException
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.client.following import eventually

GUNICORN = "-m gunicorn -w2 -b 127.0.0.1:{port} django_shop"
UWSGI = "uwsgi_main.py --master -p2 --die-on-term --need-app --http-socket 127.0.0.1:{port} -w django_shop"
SERVERS = {
    "gunicorn-sync": GUNICORN,
    "gunicorn-gthread": f"{GUNICORN} --threads 4",
    "gunicorn-gevent": f"{GUNICORN} -k gevent",
    "gunicorn-preload": f"{GUNICORN} --preload",
    "gunicorn-reuse-port": f"{GUNICORN} --reuse-port",
    "gunicorn-hidden-master": f"{GUNICORN} -c hidden_master.py",
    "gunicorn-uvicorn": GUNICORN.replace("django_shop", "-k uvicorn.workers.UvicornWorker fastapi_shop:app"),
    "uvicorn": "-m uvicorn --workers 2 --timeout-worker-healthcheck 60 --port {port} fastapi_shop:app",
    "uwsgi": UWSGI,
    "uwsgi-lazy-threads": f"{UWSGI} --lazy-apps --threads 2",
    "runserver": "-m django runserver 127.0.0.1:{port}",
}

needs_uwsgi = pytest.mark.skipif(
    find_spec("pyuwsgi") is None, reason="pyuwsgi is not installed, and may need a compiler on this platform"
)


@contextmanager
def running(command, folder, node, **variables):
    shutil.copytree(Path(__file__).parent / "applications", folder, dirs_exist_ok=True)
    if "django" in command:
        variables["DJANGO_SETTINGS_MODULE"] = "django_settings"
    environ = (
        os.environ
        | variables
        | {
            "RAFTREG_HTTP_ADDR": node.address,
            "PYTHONPATH": os.pathsep.join([str(folder), *sys.path]),
            "TMPDIR": str(folder),
            "HOME": str(folder),
        }
    )
    arguments = [sys.executable, *shlex.split(command)]
    with subprocess.Popen(arguments, cwd=folder, env=environ, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def describe(port):
    """Return what one worker sees, or nothing if none responds."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=30) as response:
            return json.load(response)
    except (OSError, HTTPException, ValueError):
        return {}


def workers_that_see(limit, port, count):
    """Wait until `count` workers have responded with this setting, and return their process IDs."""
    pids = set()

    def have_responded():
        seen = describe(port)
        if seen and seen["limit"] == limit:
            pids.add(seen["pid"])
        return len(pids) >= count

    eventually(have_responded)
    return pids


def is_alive(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
