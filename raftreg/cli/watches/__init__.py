"""The commands that follow changes: `raftreg watch` and `raftreg events`."""
