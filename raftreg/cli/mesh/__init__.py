"""The commands for traffic routing and mutual TLS, and the sidecar of `raftreg run --mesh`."""
