"""Locks and leader election."""
