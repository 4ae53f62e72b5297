# Number of nodes: 1, 3, 5 or 7. Three nodes tolerate one failure, five tolerate two.
replicas: 3

# The image, built with cluster/Dockerfile and pushed to your registry.
image: raftreg
# Secrets with which the nodes, the backups and the sync pull the image, such as [{name: registry}].
imagePullSecrets: []

storage:
  # Volume size per node: at least 256 MiB plus four times the size of the state.
  size: 5Gi
  # Storage class of the volumes; empty for the default. Write latency depends on disk latency.
  className: ""

# Resource requests and limits of each node. See docs/production.md for sizing.
resources:
  requests:
    cpu: 100m
    memory: 256Mi

# Secret that holds the cluster key under "cluster.key". If empty, the chart generates a key once and keeps it.
# Set it if your tool renders the chart without cluster access, as Argo CD does; otherwise the key changes each time.
clusterKeySecret: ""

# Secret that holds a management token under "token". With ACLs enabled, graceful shutdown and backups need it. If
# settings.acl is allow or deny, the nodes create this token, which must be a UUID.
tokenSecret: ""

# Node settings by the names in docs/settings.md, such as timing: wan, acl: deny or https: 0.0.0.0:8501. The Service gets
# the ports of http, https, xds and nacos. The chart itself sets node, data-dir, raft, peers, advertise and the cluster key.
# admit and rejoin default to auto.
settings: {}

# More environment variables, volumes and mounts for the nodes, as in a pod. Use them for secrets and certificate files.
env: []
volumes: []
volumeMounts: []

# Secret that holds the nodes' CA under "ca.pem" (raftreg tls ca show). Backups and Prometheus need it if settings.http is off.
# The sync needs it to use HTTPS. All three expect the name server.DC.consul in the certificate.
caSecret: ""

monitoring:
  # Create a PodMonitor for the Prometheus operator.
  enabled: false
  # Secret that holds a token with agent read under "token". Defaults to tokenSecret.
  tokenSecret: ""

backup:
  # Save snapshots to a separate volume, and verify each one.
  enabled: false
  # Schedule in cron format.
  schedule: "0 * * * *"
  # Number of snapshots to keep.
  keep: 48
  # Size of the backup volume.
  size: 5Gi

nodes:
  # Set to false to install only the sync, for nodes that run elsewhere.
  enabled: true

sync:
  # Synchronize the labelled Services of this namespace with the registry. See docs/kubernetes.md.
  enabled: false
  # A name for this Kubernetes cluster that no other one uses with the same registry. Required.
  cluster: ""
  # The nodes, as in RAFTREG_HTTP_ADDR. Defaults to those of this release. With https://, caSecret and settings.dc apply.
  address: ""
  # Secret that holds the sync's token under "token". Defaults to tokenSecret.
  tokenSecret: ""
  # More environment variables, volumes and mounts for the sync, such as for a client certificate.
  env: []
  volumes: []
  volumeMounts: []
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
