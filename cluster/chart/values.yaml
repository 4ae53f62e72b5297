# Number of nodes: 1, 3, 5 or 7. Three survive the loss of one, five that of two.
replicas: 3

# The image, built with cluster/Dockerfile and pushed to your registry.
image: raftreg

storage:
  # Size of the volume of each node. Everything must fit into memory, and the volume holds that a few times.
  size: 5Gi
  # Storage class of the volumes; that of the cluster by default. Fast disks make fast writes.
  className: ""

# CPU and memory of each node, as in a pod.
resources:
  requests:
    cpu: 100m
    memory: 256Mi

# Secret with the cluster key as cluster.key. Without one the chart makes a key at the first installation, and keeps it.
# Name one if your tool renders the chart without access to the cluster, as Argo CD does: each key would be a new one.
clusterKeySecret: ""

# Secret with a management token as token. With ACLs enabled, nodes need it to stop in order, and backups too. If
# settings.acl is allow or deny, the nodes create this token, which must be a UUID.
tokenSecret: ""

# Node settings by the names in docs/settings.md, such as timing: wan, acl: deny or https: 0.0.0.0:8501. The Service gets
# the ports of http, https and xds. The chart itself sets node, data-dir, raft, peers, advertise and the cluster key.
# admit and rejoin default to auto.
settings: {}

# More environment variables, volumes and mounts for the nodes, as in a pod. Use them for secrets and certificate files.
env: []
volumes: []
volumeMounts: []

# Secret with the CA of the nodes as ca.pem (raftreg tls ca show). Backups and Prometheus need it if settings.http is off.
# They expect the name server.DC.consul in the certificate.
caSecret: ""

monitoring:
  # Let the Prometheus operator collect the metrics of all nodes.
  enabled: false
  # Secret with a token as token, which needs only agent read. Defaults to tokenSecret.
  tokenSecret: ""

backup:
  # Save everything to a volume of its own, and try out each archive.
  enabled: false
  # When, as for cron.
  schedule: "0 * * * *"
  # How many archives to keep.
  keep: 48
  # Size of the volume for archives.
  size: 5Gi
