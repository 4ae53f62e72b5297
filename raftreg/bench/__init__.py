"""`raftreg bench` measures election latency, replication latency, consistency under node failure, and client impact.

`run` starts a `cluster` for each part. `election` and `replication` measure it with the generators in `load`, and the
consistency part is a run of `raftreg.verify`. `impact` runs watchers, lock holders and health checks while nodes fail.
`catalog` registers the instances of `--instances` first.
`summary` turns the results into text and JSON, `report` into HTML. The launcher, the fault drivers and the HTTP client
are those of `raftreg.verify`.

All durations are in seconds. The benchmark uses only the HTTP API of a cluster.
"""
