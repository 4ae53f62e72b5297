"""The commands for keys, locks and sessions."""
