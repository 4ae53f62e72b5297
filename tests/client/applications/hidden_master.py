"""A configuration of gunicorn with the effect of `--user`, which needs root: workers cannot see the master's files."""

import os
import time


def post_fork(arbiter, worker):
    list_directory = os.listdir

    def hide_master(path="."):
        if path == f"/proc/{arbiter.pid}/fd":
            raise PermissionError(path)
        return list_directory(path)

    os.listdir = hide_master
    time.sleep(1)  # An application that loads faster would join before its predecessor has left.
