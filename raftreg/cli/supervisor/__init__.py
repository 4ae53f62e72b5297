"""Runs the child processes of commands."""
