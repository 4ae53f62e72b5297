"""The commands that register, find and inspect services."""
