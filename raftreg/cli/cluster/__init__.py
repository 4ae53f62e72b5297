"""The commands that set up, monitor and maintain a cluster."""
