"""Keeps this program registered."""
