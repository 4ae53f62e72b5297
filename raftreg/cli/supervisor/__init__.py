"""Runs the child processes of commands. `child` states what they can rely on."""
