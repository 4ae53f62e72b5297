"""Checks the states of HTTP connections while other tests use them."""

import inspect

import pytest

from raftreg.http.connection import TRANSITIONS, HttpConnection

STATE_FIELDS = ("_is_deferred", "_requested_at", "_shared_wait", "_pending_response")


@pytest.fixture
def checked_transitions(monkeypatch):
    """Fail if a connection is in two states at once, or makes a transition that `TRANSITIONS` does not list."""
    # They are collected, because the server would catch and log an AssertionError.
    violations = set()

    def checked_setattr(connection, name, value):
        method = inspect.currentframe().f_back.f_code.co_name
        if name not in STATE_FIELDS or method == "__init__":
            object.__setattr__(connection, name, value)
            return
        before = connection.state
        object.__setattr__(connection, name, value)
        after = connection.state
        if after is not before and method not in TRANSITIONS.get((before, after), ()):
            violations.add(f"{method} went from {before.name} to {after.name}")
        waits = [
            connection._is_deferred,
            connection._requested_at is not None,
            connection._pending_response is not None,
        ]
        if waits.count(True) > 1:
            violations.add(f"{method} set {name} in the state {before.name}")

    monkeypatch.setattr(HttpConnection, "__setattr__", checked_setattr)
    yield
    assert not violations
