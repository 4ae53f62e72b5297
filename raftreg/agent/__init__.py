"""Registration for every protocol: register, deregister, heartbeat and maintenance.

A protocol adapter parses its request, describes the sender as a `Caller`, and calls this package. Nothing here knows a
wire format. All reads and writes go through the caller's view of the registry, so its ACLs apply.
"""
