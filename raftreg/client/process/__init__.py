"""Threads, forks, signals and application servers. Nothing here sends a request to a node."""
