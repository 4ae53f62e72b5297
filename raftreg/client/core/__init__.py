"""Requests to the nodes, and the watches on which all features are built."""
