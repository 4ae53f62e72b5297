"""Synchronizes one Kubernetes namespace with the catalog, as an ordinary client of both.

* The sync changes only what it created: the marked instances on its own catalog node, and its labelled EndpointSlices.
* Nothing is written before both sides are listed, and nothing is removed because a list failed or ACLs filtered it.
* Only differences are written, so a restart or a new writer writes nothing.

`plan` computes the differences, `api_server` and `catalog` talk to the two sides, and `sync` joins them. Only
`api_server` imports the Kubernetes client, which is an optional dependency.
"""
