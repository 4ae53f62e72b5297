"""Typed settings that follow the keys under a prefix."""
