# Alert rules, in the format of Prometheus: the chart and config/prometheus wrap them, promtool tests them as they are
# (e2e/monitoring/rules_test.yaml). Series of members carry namespace, pod and etcd_cluster, which the PodMonitor sets. The
# rules select that label, so that they ignore any other etcd. Series of the operator carry namespace and name of their object.
# Standby operators export them too, so the rules aggregate them. An alert then also survives a change of the operator's pod.
groups:
- name: etcd
  rules:
  - alert: EtcdLeaderChanges
    expr: max by (namespace, etcd_cluster) (increase(etcd_server_leader_changes_seen_total{etcd_cluster!=""}[15m])) >= 4
    labels: {severity: warning}
    annotations:
      summary: 'etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} had {{ $value | humanize }} leader changes in 15 minutes'
      description: 'Frequent elections are caused by a slow disk or network of the leader.'
      runbook: docs/runbooks/slow-disk.md
  - alert: EtcdNoLeader
    expr: max by (namespace, etcd_cluster) (etcd_server_has_leader{etcd_cluster!=""}) == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'no member of etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} has a leader'
      description: 'Writes and linearizable reads fail.'
      runbook: docs/runbooks/quorum-lost.md
  - alert: EtcdMemberWithoutLeader
    expr: etcd_server_has_leader{etcd_cluster!=""} == 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: 'member {{ $labels.pod }} of etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} has no leader'
      description: 'It is disconnected from the other members, or too slow to keep up.'
      runbook: docs/runbooks/member-lost.md
  - alert: EtcdWalFsyncSlow
    expr: histogram_quantile(0.99, sum by (namespace, etcd_cluster, pod, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket{etcd_cluster!=""}[5m]))) > 0.010
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'p99 WAL fsync latency of {{ $labels.pod }} is {{ $value | humanizeDuration }}'
      description: 'Every write waits for it. Above 10 ms the disk is too slow for etcd, or shared.'
      runbook: docs/runbooks/slow-disk.md
  - alert: EtcdBackendCommitSlow
    expr: histogram_quantile(0.99, sum by (namespace, etcd_cluster, pod, le) (rate(etcd_disk_backend_commit_duration_seconds_bucket{etcd_cluster!=""}[5m]))) > 0.025
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'p99 database commit latency of {{ $labels.pod }} is {{ $value | humanizeDuration }}'
      description: 'Above 25 ms the disk is too slow for etcd, or shared.'
      runbook: docs/runbooks/slow-disk.md
  - alert: EtcdPeerRoundTripSlow
    expr: histogram_quantile(0.99, sum by (namespace, etcd_cluster, pod, To, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket{etcd_cluster!=""}[5m]))) > 0.010
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'p99 round trip time from {{ $labels.pod }} to member {{ $labels.To }} is {{ $value | humanizeDuration }}'
      description: 'Above 10 ms within one data center, the network or the other member is slow.'
      runbook: docs/runbooks/slow-disk.md
  - alert: EtcdDatabaseNearQuota
    expr: max by (namespace, etcd_cluster) (etcd_mvcc_db_total_size_in_bytes{etcd_cluster!=""} / (etcd_server_quota_backend_bytes{etcd_cluster!=""} > 0)) > 0.80
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} uses {{ $value | humanizePercentage }} of its quota'
      description: 'At 100% writes are rejected. kubectl quorate top shows what fills it.'
      runbook: docs/runbooks/nospace.md
  - alert: EtcdDatabaseFullSoon
    expr: max by (namespace, etcd_cluster) (predict_linear(etcd_mvcc_db_total_size_in_bytes{etcd_cluster!=""}[1h], 4 * 3600) / (etcd_server_quota_backend_bytes{etcd_cluster!=""} > 0)) > 1 and max by (namespace, etcd_cluster) (etcd_mvcc_db_total_size_in_bytes{etcd_cluster!=""} / (etcd_server_quota_backend_bytes{etcd_cluster!=""} > 0)) > 0.5
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: 'etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} will be full within four hours at its current growth'
      description: 'kubectl quorate top shows what fills it.'
      runbook: docs/runbooks/nospace.md
  - alert: EtcdAuditLinesDropped
    expr: sum by (namespace, etcd_cluster) (increase(quorate_server_audit_lines_dropped_total{etcd_cluster!=""}[10m])) > 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: 'lines are missing from the audit log of etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }}'
      description: 'The output of a member is too slow, or has failed. Check its log and its node.'
      runbook: docs/runbooks/noisy-client.md
- name: quorate
  rules:
  - alert: QuorateQuorumLost
    expr: max by (namespace, name, type) (quorate_cluster_condition{type="QuorumHealthy"} == 0 and on (namespace, name) quorate_cluster_members_wanted > 0)
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has lost its quorum'
      description: 'kubectl quorate explain shows the recovery.'
      runbook: docs/runbooks/quorum-lost.md
  - alert: QuorateQuorumAtRisk
    expr: max by (namespace, name) (quorate_cluster_members_ready <= floor(quorate_cluster_members_wanted / 2) + 1 and quorate_cluster_members_wanted > 1 and quorate_cluster_members_ready < quorate_cluster_members_wanted unless on (namespace, name) quorate_cluster_condition{type="QuorumHealthy"} == -1)
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has {{ $value }} healthy voters: one more failure loses quorum'
      description: 'kubectl quorate explain shows the missing member and its repair.'
      runbook: docs/runbooks/member-lost.md
  - alert: QuorateRecoveryRequired
    expr: max by (namespace, name, type) (quorate_cluster_condition{type="RecoveryRequired"} == 1)
    labels: {severity: critical}
    annotations:
      summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} recovery requires approval'
      description: 'kubectl quorate explain shows the plan, the potential data loss and the hash.'
      runbook: docs/runbooks/quorum-lost.md
  - alert: QuorateAlarm
    expr: max by (namespace, name, type) (quorate_cluster_condition{type="AlarmsClear"} == 0)
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has an alarm: NOSPACE or CORRUPT'
      description: 'With NOSPACE, writes are rejected. The event SpaceUsed shows what fills the database.'
      runbook: docs/runbooks/nospace.md
  - alert: QuorateDataDiffers
    expr: max by (namespace, name, type) (quorate_cluster_condition{type="DataVerified"} == 0)
    labels: {severity: critical}
    annotations:
      summary: 'the members of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} have different data'
      description: 'Clients may read wrong values. kubectl quorate explain names the members and the keys.'
      runbook: docs/runbooks/corruption.md
  - alert: QuorateUpdateHalted
    expr: max by (namespace, name) (quorate_cluster_update_failed == 1)
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: 'an update from the operator failed in EtcdCluster {{ $labels.namespace }}/{{ $labels.name }}'
      description: 'No other cluster gets it. kubectl quorate explain shows the failure.'
      runbook: docs/runbooks/upgrade.md
  - alert: QuorateDiskFull
    expr: max by (namespace, name, type) (quorate_cluster_condition{type="DiskFull"} == 1)
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: 'a member of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has no space left on its disk'
      description: 'It writes nothing. kubectl quorate explain names the member and the remedy.'
      runbook: docs/runbooks/nospace.md
  - alert: QuorateClientNearLimit
    expr: max by (namespace, name, client, limit) (quorate_client_limit_used_ratio >= 0.80)
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'client {{ $labels.client }} of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} uses {{ $value | humanizePercentage }} of limits.{{ $labels.limit }}'
      description: 'At 100% its requests are rejected. kubectl quorate top --by client shows what it does.'
      runbook: docs/runbooks/noisy-client.md
  # For external clusters, and all others whose members are not scraped.
  - alert: QuorateDatabaseNearQuota
    expr: max by (namespace, name) (quorate_cluster_quota_used_ratio > 0.80 unless on (namespace, name) label_replace(etcd_server_quota_backend_bytes{etcd_cluster!=""}, "name", "$1", "etcd_cluster", "(.*)"))
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} uses {{ $value | humanizePercentage }} of its quota'
      description: 'At 100% writes are rejected. kubectl quorate top shows what fills it.'
      runbook: docs/runbooks/nospace.md
  - alert: QuorateClusterBlocked
    expr: max by (namespace, name, reason) (quorate_cluster_blocked == 1)
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} is blocked: {{ $labels.reason }}'
      description: 'kubectl quorate explain shows the cause and the remedy.'
      runbook: docs/runbooks/README.md
  - alert: QuorateCertificateEnds
    expr: max by (namespace, name) (quorate_cluster_certificate_expiry_timestamp_seconds - time() < 7 * 86400)
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'a certificate of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} expires in {{ $value | humanizeDuration }}'
      description: 'The operator should have renewed it: kubectl quorate explain shows the cause.'
      runbook: docs/runbooks/certificates.md
  - alert: QuorateCopiedCertificateEnds
    expr: max by (namespace, name, client) (quorate_client_copy_expiry_timestamp_seconds - time() < 30 * 86400)
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'copied credentials of client {{ $labels.client }} of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} expire in {{ $value | humanizeDuration }}'
      description: 'Replace the copies, for example by rolling out the control plane, and confirm that on the Secret.'
      runbook: docs/runbooks/certificates.md
  - alert: QuorateNoVerifiedBackup
    expr: max by (namespace, name) (time() - quorate_cluster_backup_verified_timestamp_seconds > 25 * 3600 and on (namespace, name) quorate_cluster_members_wanted > 0)
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'the newest verified backup of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} is {{ $value | humanizeDuration }} old'
      description: 'kubectl get etcdbackups shows failed backups.'
      runbook: docs/runbooks/backup-failing.md
  - alert: QuorateNeverBackedUp
    expr: max by (namespace, name) (quorate_cluster_members_wanted > 0 unless on (namespace, name) quorate_cluster_backup_verified_timestamp_seconds)
    for: 25h
    labels: {severity: warning}
    annotations:
      summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has no verified backup'
      description: 'Create an EtcdBackup with a schedule.'
      runbook: docs/runbooks/backup-failing.md
  - alert: QuorateBackupFailed
    expr: max by (namespace, name, phase) (quorate_backup_phase{phase="Failed"} == 1)
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'EtcdBackup {{ $labels.namespace }}/{{ $labels.name }} has failed'
      description: 'Its status shows the cause and the remedy.'
      runbook: docs/runbooks/backup-failing.md
  - alert: QuorateBackupUnusable
    expr: max by (namespace, name, phase) (quorate_backup_phase{phase="Unusable"} == 1)
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: 'EtcdBackup {{ $labels.namespace }}/{{ $labels.name }} cannot be restored'
      description: 'Its status shows the cause and the remedy.'
      runbook: docs/runbooks/backup-failing.md
  - alert: QuorateBackupsLeft
    expr: max by (namespace, name, type) (quorate_cluster_condition{type="BackupsLeft"} == 1)
    labels: {severity: warning}
    annotations:
      summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} lacks the data of an earlier cluster whose backups are in its store'
      description: 'It may have started empty after a loss. kubectl quorate explain describes those backups.'
      runbook: docs/runbooks/restore.md
  - alert: QuorateScheduleFails
    expr: max by (namespace, name) (quorate_backup_scheduled_timestamp_seconds > quorate_backup_verified_timestamp_seconds)
    for: 2h
    labels: {severity: warning}
    annotations:
      summary: 'EtcdBackup {{ $labels.namespace }}/{{ $labels.name }} has no verified backup since its last scheduled time'
      description: 'The status of the backups with the label quorate.dev/scheduled-by: {{ $labels.name }} shows the cause.'
      runbook: docs/runbooks/backup-failing.md
  - alert: QuorateArchiveLagging
    expr: max by (namespace, name) (time() - quorate_archive_newest_timestamp_seconds > 600 or quorate_archive_recording < 1)
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: 'The continuous backup {{ $labels.namespace }}/{{ $labels.name }} is not current'
      description: 'Recent writes may not be restorable. Its condition Archiving shows the cause.'
      runbook: docs/continuous-backup.md
  - alert: QuorateArchiveGap
    expr: max by (namespace, name) (time() - quorate_archive_gap_timestamp_seconds < 3600)
    labels: {severity: info}
    annotations:
      summary: 'The continuous backup {{ $labels.namespace }}/{{ $labels.name }} has a new gap'
      description: 'Some times cannot be restored. status.archive.gaps shows the cause.'
      runbook: docs/continuous-backup.md
  - alert: QuorateWatchFailing
    expr: quorate_watches_failing > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: 'Quorate operator cannot watch objects of kind {{ $labels.kind }}'
      description: 'It may miss changes and failures. Its log and /readyz show the error.'
      runbook: docs/runbooks/README.md
  - alert: QuorateNoOperator
    expr: absent(quorate_leader == 1)
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: 'Quorate operator is down'
      description: 'Clusters keep serving, but nothing is repaired and no backup is taken.'
      runbook: docs/runbooks/README.md
