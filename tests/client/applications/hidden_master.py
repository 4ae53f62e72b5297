"""A configuration of gunicorn with the effect of `--user`, which needs root: workers cannot see the master's files."""

import os
import time


def post_fork(arbiter, worker):
    def hiding_master(function):
        def call(path=".", **options):
            if str(path).startswith(f"/proc/{arbiter.pid}/fd"):
                raise PermissionError(path)
            return function(path, **options)

        return call

    os.listdir = hiding_master(os.listdir)
    os.readlink = hiding_master(os.readlink)
    time.sleep(1)  # An application that loads faster would join before its predecessor has left.
