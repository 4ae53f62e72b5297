"""Runs uWSGI from its wheel."""

import pyuwsgi

pyuwsgi.run()
