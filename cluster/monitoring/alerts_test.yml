# promtool test rules cluster/monitoring/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: A healthy cluster is silent
    interval: 10s
    input_series:
      - {series: 'up{job="raftreg", instance="a", node="n1"}', values: 1x360}
      - {series: 'up{job="raftreg", instance="b", node="n2"}', values: 1x360}
      - {series: 'up{job="raftreg", instance="c", node="n3"}', values: 1x360}
      - {series: 'raftreg_raft_has_leader{job="raftreg", instance="a"}', values: 1x360}
      - {series: 'raftreg_raft_is_leader{instance="a"}', values: 1x360}
      - {series: 'raftreg_raft_voters{instance="a"}', values: 3x360}
      - {series: 'raftreg_raft_failure_tolerance{instance="a"}', values: 1x360}
      - {series: 'raftreg_raft_leader_changes_total{instance="a"}', values: 1x360}
      - {series: 'raftreg_raft_fsync_seconds_bucket{node="n1", le="0.01"}', values: 0+10x360}
      - {series: 'raftreg_raft_fsync_seconds_bucket{node="n1", le="+Inf"}', values: 0+10x360}
      - {series: 'raftreg_raft_peer_lag_entries{peer="n2"}', values: 3x360}
      - {series: 'raftreg_backup_timestamp_seconds{instance="a"}', values: 1x360}
      - {series: 'raftreg_services{status="critical"}', values: 0x360}
      - {series: 'raftreg_removals_held{instance="a"}', values: 0x360}
    alert_rule_test:
      - {eval_time: 59m, alertname: RaftregTargetsAbsent}
      - {eval_time: 59m, alertname: RaftregRemovalsHeld}
      - {eval_time: 59m, alertname: RaftregNoLeader}
      - {eval_time: 59m, alertname: RaftregNodeDown}
      - {eval_time: 59m, alertname: RaftregQuorumAtRisk}
      - {eval_time: 59m, alertname: RaftregLeaderChanges}
      - {eval_time: 59m, alertname: RaftregSlowDisk}
      - {eval_time: 59m, alertname: RaftregFollowerLags}
      - {eval_time: 59m, alertname: RaftregBackupOld}
      - {eval_time: 59m, alertname: RaftregServiceCritical}

  - name: One of three nodes is down
    interval: 10s
    input_series:
      - {series: 'up{job="raftreg", instance="a", node="n1"}', values: 1x60}
      - {series: 'up{job="raftreg", instance="b", node="n2"}', values: 1x60}
      - {series: 'up{job="raftreg", instance="c", node="n3"}', values: 0x60}
      - {series: 'raftreg_raft_has_leader{job="raftreg", instance="a"}', values: 1x60}
      - {series: 'raftreg_raft_is_leader{instance="a"}', values: 1x60}
      - {series: 'raftreg_raft_voters{instance="a"}', values: 3x60}
      - {series: 'raftreg_raft_failure_tolerance{instance="a"}', values: 0x60}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftregNoLeader}
      - eval_time: 5m
        alertname: RaftregNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: raftreg, instance: c, node: n3}
            exp_annotations: {summary: Node n3 does not respond., command: raftreg status}
      - eval_time: 5m
        alertname: RaftregQuorumAtRisk
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: One more node failure would lose the quorum., command: raftreg members}

  - name: Two of three nodes are down
    interval: 10s
    input_series:
      - {series: 'up{job="raftreg", instance="a", node="n1"}', values: 1x60}
      - {series: 'up{job="raftreg", instance="b", node="n2"}', values: 0x60}
      - {series: 'up{job="raftreg", instance="c", node="n3"}', values: 0x60}
      - {series: 'raftreg_raft_has_leader{job="raftreg", instance="a"}', values: 0x60}
    alert_rule_test:
      - eval_time: 5m
        alertname: RaftregNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              {summary: "The cluster has no leader, so all writes fail.", command: raftreg status}

  - name: Prometheus drops all targets while there is no leader
    interval: 10s
    input_series:
      - {series: 'up{job="raftreg", instance="a", node="n1"}', values: 1x20 stale}
      - {series: 'raftreg_raft_has_leader{job="raftreg", instance="a"}', values: 0x20 stale}
    alert_rule_test:
      - {eval_time: 3m, alertname: RaftregTargetsAbsent}
      - {eval_time: 5m, alertname: RaftregNoLeader}
      - eval_time: 5m
        alertname: RaftregTargetsAbsent
        exp_alerts: &absent
          - exp_labels: {severity: critical, job: raftreg}
            exp_annotations:
              summary: Prometheus has no raftreg targets. The cluster may be down, and no other alert can fire.
              command: raftreg status

  - name: No target was ever discovered
    interval: 10s
    input_series:
      - {series: 'up{job="web", instance="w"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 2m, alertname: RaftregTargetsAbsent, exp_alerts: *absent}

  - name: Many instances are silent for five minutes
    interval: 10s
    input_series:
      - {series: 'raftreg_removals_held{instance="a"}', values: 1x30 0x30}
      - {series: 'raftreg_removals_held{instance="b"}', values: 1x30 0x30}
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftregRemovalsHeld
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Automatic deregistration is suspended because many instances are silent. Check the network.
              command: raftreg doctor
      - {eval_time: 7m, alertname: RaftregRemovalsHeld}

  - name: One of three Kubernetes syncs fails for five minutes
    interval: 10s
    input_series:
      - {series: 'raftreg_kubernetes_syncs{status="passing"}', values: 2x30 3x30}
      - {series: 'raftreg_kubernetes_syncs{status="critical"}', values: 1x30 0x30}
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftregKubernetesSyncFails
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A Kubernetes sync cannot reconcile, so callers may get outdated addresses.
              command: raftreg explain raftreg-sync
      - {eval_time: 3m, alertname: RaftregKubernetesSyncWarns}
      - {eval_time: 7m, alertname: RaftregKubernetesSyncFails}

  - name: A Kubernetes sync warns about a Service for five minutes
    interval: 10s
    input_series:
      - {series: 'raftreg_kubernetes_syncs{status="warning"}', values: 1x30 0x30}
      - {series: 'raftreg_kubernetes_syncs{status="critical"}', values: 0x60}
    alert_rule_test:
      - {eval_time: 3m, alertname: RaftregKubernetesSyncFails}
      - eval_time: 3m
        alertname: RaftregKubernetesSyncWarns
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A Kubernetes sync works, but a Service has a problem, such as an invalid annotation.
              command: raftreg explain raftreg-sync
      - {eval_time: 7m, alertname: RaftregKubernetesSyncWarns}

  - name: Nodes work, but badly
    interval: 10s
    input_series:
      - {series: 'raftreg_raft_leader_changes_total{instance="a"}', values: 0+1x90}
      - {series: 'raftreg_raft_fsync_seconds_bucket{node="n1", le="0.1"}', values: 0x90}
      - {series: 'raftreg_raft_fsync_seconds_bucket{node="n1", le="0.25"}', values: 0+10x90}
      - {series: 'raftreg_raft_fsync_seconds_bucket{node="n1", le="+Inf"}', values: 0+10x90}
      - {series: 'raftreg_raft_peer_lag_entries{peer="n2"}', values: 20000x90}
      - {series: 'raftreg_services{status="critical"}', values: 2x90}
    alert_rule_test:
      - eval_time: 14m
        alertname: RaftregLeaderChanges
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The leader changed 60 times in 10 minutes. The network or a disk may be too slow.
              command: raftreg monitor
      - eval_time: 14m
        alertname: RaftregSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: The disk of n1 takes 248.5ms to sync the Raft log (p99).
              command: iostat -x 1
      - eval_time: 14m
        alertname: RaftregFollowerLags
        exp_alerts:
          - exp_labels: {severity: warning, peer: n2}
            exp_annotations:
              summary: Node n2 is 20k Raft log entries behind the leader.
              command: raftreg operator raft list
      - eval_time: 14m
        alertname: RaftregServiceCritical
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: 2 services have no healthy instance., command: raftreg services list}

  - name: Memory and disk fill up
    interval: 1m
    input_series:
      - {series: 'raftreg_state_bytes{node="n1"}', values: 70x4 85x5}
      - {series: 'raftreg_state_quota_bytes{node="n1"}', values: 100x10}
      - {series: 'raftreg_state_bytes{node="unlimited"}', values: 70x10}
      - {series: 'raftreg_state_quota_bytes{node="unlimited"}', values: 0x10}
      - {series: 'raftreg_disk_usage_ratio{node="n1"}', values: 0.5x4 0.9x5}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftregStateNearQuota}
      - {eval_time: 4m, alertname: RaftregDiskNearlyFull}
      - eval_time: 8m
        alertname: RaftregStateNearQuota
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The state takes 85% of the storage quota. At 100%, writes that grow it are rejected.
              command: raftreg doctor
      - eval_time: 8m
        alertname: RaftregDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: Node n1 uses 90% of the disk space that is available to it.
              command: raftreg doctor

  - name: Nobody makes backups
    interval: 10m
    input_series:
      - {series: 'raftreg_backup_timestamp_seconds{instance="a"}', values: 1x160}
    alert_rule_test:
      - eval_time: 26h
        alertname: RaftregBackupOld
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: The last backup is more than a day old., command: raftreg snapshot save backup.tgz}

  - name: A node that lost its disk waits to be replaced
    interval: 10s
    input_series:
      - {series: 'raftreg_caught_up{job="raftreg", instance="a", node="n1"}', values: 0x6 1x60}
      - {series: 'raftreg_caught_up{job="raftreg", instance="c", node="n3"}', values: 0x66}
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftregNodeNotCaughtUp
        exp_alerts:
          - exp_labels: {severity: warning, job: raftreg, instance: c, node: n3}
            exp_annotations:
              summary: Node n3 serves no data, because it has not caught up with a leader since it started.
              command: raftreg doctor

  - name: One node sheds load for minutes, and another only once
    interval: 10s
    input_series:
      - {series: 'raftreg_http_requests_shed_total{node="n1"}', values: 0+500x30}
      - {series: 'raftreg_http_requests_shed_total{node="n2"}', values: 0x20 90x10}
    alert_rule_test:
      - eval_time: 4m
        alertname: RaftregOverloaded
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: Node n1 is overloaded, and rejects 50 reads per second.
              command: raftreg top

  - name: The link to one of two datacenters fails
    interval: 10s
    input_series:
      - {series: 'raftreg_datacenter_up{node="n1", datacenter="dc2"}', values: 1x6 0x12}
      - {series: 'raftreg_datacenter_up{node="n1", datacenter="dc3"}', values: 1x6 0x2 1x9}
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftregDatacenterDown
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, datacenter: dc2}
            exp_annotations: {summary: Node n1 has no working link to datacenter dc2., command: raftreg status}

  - name: Every node responds, but they stop being one healthy cluster
    interval: 1m
    input_series:
      - {series: 'raftreg_raft_is_leader{job="raftreg", instance="a", node="n1"}', values: 1x80}
      - {series: 'raftreg_raft_has_leader{job="raftreg", instance="c", node="n3"}', values: 1x5 0x75}
      - {series: 'raftreg_caught_up{job="raftreg", instance="c", node="n3"}', values: 1x80}
      - {series: 'raftreg_cluster_member{job="raftreg", instance="a", node="n1", cluster_id="x"}', values: 1x80}
      - {series: 'raftreg_cluster_member{job="raftreg", instance="c", node="n3", cluster_id="y"}', values: _x5 1x75}
      - {series: 'raftreg_raft_link_problem{job="raftreg", instance="a", node="n1", problem="key-mismatch"}', values: 0x5 1x75}
      - {series: 'raftreg_raft_link_problem{job="raftreg", instance="a", node="n1", problem="key-rotation"}', values: 1x80}
      - {series: 'raftreg_certificate_expiration_timestamp_seconds{job="raftreg", instance="c", node="n3"}', values: 1210200x80}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftregNodeCutOff, exp_alerts: []}
      - eval_time: 70m
        alertname: RaftregNodeCutOff
        exp_alerts:
          - exp_labels: {severity: warning, job: raftreg, instance: c, node: n3}
            exp_annotations:
              summary: Node n3 is running, but has no contact with the leader.
              command: raftreg doctor
      - {eval_time: 4m, alertname: RaftregTwoClusters, exp_alerts: []}
      - eval_time: 70m
        alertname: RaftregTwoClusters
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The nodes belong to different clusters, so a lock can have two holders.
              command: raftreg doctor
      - {eval_time: 4m, alertname: RaftregMembersCannotConnect, exp_alerts: []}
      - eval_time: 70m
        alertname: RaftregMembersCannotConnect
        exp_alerts:
          - exp_labels: {severity: warning, problem: key-mismatch}
            exp_annotations:
              summary: Two members cannot connect to each other (key-mismatch), so a restart may lose the quorum.
              command: raftreg doctor
      - {eval_time: 4m, alertname: RaftregKeyRotationUnfinished, exp_alerts: []}
      - eval_time: 70m
        alertname: RaftregKeyRotationUnfinished
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A node has accepted more than one cluster key for an hour.
              command: raftreg doctor
      - {eval_time: 4m, alertname: RaftregCertificateExpires, exp_alerts: []}
      - eval_time: 70m
        alertname: RaftregCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: raftreg, instance: c, node: n3}
            exp_annotations:
              summary: The HTTPS certificate of n3 expires within 14 days.
              command: raftreg doctor
