"""Synchronizes one Kubernetes namespace with the catalog, as an ordinary client of both.

* The sync changes only what it created: the marked instances on its own catalog node, and its labelled EndpointSlices.
* Nothing is written before both sides are listed, and nothing is removed because a list failed or ACLs filtered it.
* Only differences are written, so a restart or a new writer writes nothing.
* A rejected write holds back no other write.

`plan` computes the differences, and `api_server` and `catalog` talk to the two sides. `pod_sync` and `import_sync` are
the two directions, which `sync` runs. Only `kubeconfig` and `api_server` import the optional Kubernetes client.
"""
