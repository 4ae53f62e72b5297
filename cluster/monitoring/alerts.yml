# Alerts that need an operator. The "command" annotation suggests how to investigate.
groups:
  - name: raftreg
    rules:
      - alert: RaftregNoLeader
        expr: count(up{job="raftreg"}) > 0 unless on() max(raftreg_raft_has_leader{job="raftreg"}) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader, so all writes fail.
          command: raftreg status

      # Without targets there are no series, so the other alerts end or never fire.
      - alert: RaftregTargetsAbsent
        expr: absent(up{job="raftreg"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Prometheus has no raftreg targets. The cluster may be down, and no other alert can fire.
          command: raftreg status

      - alert: RaftregNodeDown
        expr: up{job="raftreg"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} does not respond.
          command: raftreg status

      # Such a node responds to scrapes, so RaftregNodeDown does not fire.
      - alert: RaftregNodeNotCaughtUp
        expr: raftreg_caught_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} serves no data, because it has not caught up with a leader since it started.
          command: raftreg doctor

      - alert: RaftregQuorumAtRisk
        expr: raftreg_raft_failure_tolerance == 0 and on(instance) raftreg_raft_is_leader == 1 and on(instance) raftreg_raft_voters > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: One more node failure would lose the quorum.
          command: raftreg members

      - alert: RaftregNodeCutOff
        expr: raftreg_raft_has_leader == 0 and on(instance) raftreg_caught_up == 1 and on() max(raftreg_raft_is_leader) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} is running, but has no contact with the leader.
          command: raftreg doctor

      - alert: RaftregTwoClusters
        expr: count(count by (cluster_id) (raftreg_cluster_member{job="raftreg"})) > 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The nodes belong to different clusters, so a lock can have two holders.
          command: raftreg doctor

      - alert: RaftregMembersCannotConnect
        expr: max by (problem) (raftreg_raft_link_problem{problem!="key-rotation"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Two members cannot connect to each other ({{ $labels.problem }}), so a restart may lose the quorum.
          command: raftreg doctor

      - alert: RaftregKeyRotationUnfinished
        expr: max(raftreg_raft_link_problem{problem="key-rotation"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A node has accepted more than one cluster key for an hour.
          command: raftreg doctor

      - alert: RaftregCertificateExpires
        expr: raftreg_certificate_expiration_timestamp_seconds - time() < 14 * 86400
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The HTTPS certificate of {{ $labels.node }} expires within 14 days.
          command: raftreg doctor

      - alert: RaftregLeaderChanges
        expr: max(increase(raftreg_raft_leader_changes_total[10m])) > 3
        labels: {severity: warning}
        annotations:
          summary: The leader changed {{ $value | humanize }} times in 10 minutes. The network or a disk may be too slow.
          command: raftreg monitor

      - alert: RaftregSlowDisk
        expr: histogram_quantile(0.99, sum by (node, le) (rate(raftreg_raft_fsync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.node }} takes {{ $value | humanizeDuration }} to sync the Raft log (p99).
          command: iostat -x 1

      - alert: RaftregOverloaded
        expr: sum by (node) (rate(raftreg_http_requests_shed_total[1m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} is overloaded, and rejects {{ $value | humanize }} reads per second.
          command: raftreg top

      - alert: RaftregStateNearQuota
        expr: max(raftreg_state_bytes / (raftreg_state_quota_bytes > 0)) >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The state takes {{ $value | humanizePercentage }} of the storage quota. At 100%, writes that grow it are rejected.
          command: raftreg doctor

      - alert: RaftregDiskNearlyFull
        expr: raftreg_disk_usage_ratio >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} uses {{ $value | humanizePercentage }} of the disk space that is available to it.
          command: raftreg doctor

      - alert: RaftregFollowerLags
        expr: raftreg_raft_peer_lag_entries > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} is {{ $value | humanize }} Raft log entries behind the leader.
          command: raftreg operator raft list

      - alert: RaftregBackupOld
        expr: time() - max(max_over_time(raftreg_backup_timestamp_seconds[2d])) > 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The last backup is more than a day old.
          command: raftreg snapshot save backup.tgz

      - alert: RaftregRemovalsHeld
        expr: max(raftreg_removals_held) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Automatic deregistration is suspended because many instances are silent. Check the network.
          command: raftreg doctor

      - alert: RaftregDatacenterDown
        expr: raftreg_datacenter_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} has no working link to datacenter {{ $labels.datacenter }}.
          command: raftreg status

      - alert: RaftregKubernetesSyncFails
        expr: max(raftreg_kubernetes_syncs{status="critical"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A Kubernetes sync cannot reconcile, so callers may get outdated addresses.
          command: raftreg explain raftreg-sync

      - alert: RaftregKubernetesSyncWarns
        expr: max(raftreg_kubernetes_syncs{status="warning"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A Kubernetes sync works, but a Service has a problem, such as an invalid annotation.
          command: raftreg explain raftreg-sync

      - alert: RaftregServiceCritical
        expr: max(raftreg_services{status="critical"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} services have no healthy instance."
          command: raftreg services list
