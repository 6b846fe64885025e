# promtool test rules e2e/monitoring/rules_test.yaml
rule_files:
- ../../charts/quorate/monitoring/rules.yaml
evaluation_interval: 1m
tests:
- name: a healthy cluster fires no alert
  interval: 1m
  input_series:
  - {series: 'etcd_server_leader_changes_seen_total{namespace="n", etcd_cluster="db", pod="a"}', values: '1x60'}
  - {series: 'etcd_server_has_leader{namespace="n", etcd_cluster="db", pod="a"}', values: '1x60'}
  - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", le="0.008"}', values: '0+600x60'}
  - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", le="+Inf"}', values: '0+600x60'}
  - {series: 'etcd_mvcc_db_total_size_in_bytes{namespace="n", etcd_cluster="db", pod="a"}', values: '1000000x60'}
  - {series: 'etcd_server_quota_backend_bytes{namespace="n", etcd_cluster="db", pod="a"}', values: '8589934592x60'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="QuorumHealthy"}', values: '1x60'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="AlarmsClear"}', values: '1x60'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="RecoveryRequired"}', values: '0x60'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="DiskFull"}', values: '0x60'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="db"}', values: '3x60'}
  - {series: 'quorate_cluster_members_ready{namespace="n", name="db"}', values: '3x60'}
  - {series: 'quorate_cluster_certificate_expiry_timestamp_seconds{namespace="n", name="db"}', values: '31536000x60'}
  - {series: 'quorate_cluster_backup_verified_timestamp_seconds{namespace="n", name="db"}', values: '0+60x60'}
  - {series: 'quorate_backup_phase{namespace="n", name="db-1", phase="Completed"}', values: '1x60'}
  - {series: 'quorate_backup_scheduled_timestamp_seconds{namespace="n", name="db-hourly"}', values: '0x60'}
  - {series: 'quorate_backup_verified_timestamp_seconds{namespace="n", name="db-hourly"}', values: '60x60'}
  - {series: 'quorate_leader{}', values: '1x60'}
  alert_rule_test:
  - {eval_time: 1h, alertname: EtcdLeaderChanges}
  - {eval_time: 1h, alertname: EtcdNoLeader}
  - {eval_time: 1h, alertname: EtcdWalFsyncSlow}
  - {eval_time: 1h, alertname: EtcdDatabaseNearQuota}
  - {eval_time: 1h, alertname: EtcdDatabaseFullSoon}
  - {eval_time: 1h, alertname: QuorateQuorumLost}
  - {eval_time: 1h, alertname: QuorateQuorumAtRisk}
  - {eval_time: 1h, alertname: QuorateRecoveryRequired}
  - {eval_time: 1h, alertname: QuorateAlarm}
  - {eval_time: 1h, alertname: QuorateDiskFull}
  - {eval_time: 1h, alertname: QuorateClusterBlocked}
  - {eval_time: 1h, alertname: QuorateCertificateEnds}
  - {eval_time: 1h, alertname: QuorateNoVerifiedBackup}
  - {eval_time: 1h, alertname: QuorateNeverBackedUp}
  - {eval_time: 1h, alertname: QuorateBackupFailed}
  - {eval_time: 1h, alertname: QuorateScheduleFails}
  - {eval_time: 1h, alertname: QuorateNoOperator}

- name: an etcd without our labels, such as that of the control plane, fires no alert
  interval: 1m
  input_series:
  - {series: 'etcd_server_leader_changes_seen_total{job="kube-etcd", namespace="kube-system"}', values: '1+1x60'}
  - {series: 'etcd_server_has_leader{job="kube-etcd", namespace="kube-system"}', values: '0x60'}
  - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kube-etcd", le="1"}', values: '0+100x60'}
  - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kube-etcd", le="+Inf"}', values: '0+100x60'}
  - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kube-etcd"}', values: '850+2x60'}
  - {series: 'etcd_server_quota_backend_bytes{job="kube-etcd"}', values: '1000x60'}
  alert_rule_test:
  - {eval_time: 1h, alertname: EtcdLeaderChanges}
  - {eval_time: 1h, alertname: EtcdNoLeader}
  - {eval_time: 1h, alertname: EtcdMemberWithoutLeader}
  - {eval_time: 1h, alertname: EtcdWalFsyncSlow}
  - {eval_time: 1h, alertname: EtcdDatabaseNearQuota}
  - {eval_time: 1h, alertname: EtcdDatabaseFullSoon}

- name: an external cluster is nearly full, and a scraped one is not reported twice
  interval: 1m
  input_series:
  - {series: 'quorate_cluster_quota_used_ratio{namespace="n", name="external"}', values: '0.85x60'}
  - {series: 'quorate_cluster_quota_used_ratio{namespace="n", name="empty"}', values: '0.1x60'}
  - {series: 'quorate_cluster_quota_used_ratio{namespace="n", name="db"}', values: '0.85x60'}
  - {series: 'etcd_server_quota_backend_bytes{namespace="n", etcd_cluster="db", pod="a"}', values: '1000x60'}
  alert_rule_test:
  - eval_time: 30m
    alertname: QuorateDatabaseNearQuota
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: external}
      exp_annotations:
        summary: 'EtcdCluster n/external uses 85% of its quota'
        description: 'At 100% writes are rejected. kubectl quorate top shows what fills it.'
        runbook: docs/runbooks/nospace.md

- name: a copied certificate expires while its Secret is fresh
  interval: 1m
  input_series:
  - {series: 'quorate_client_certificate_expiry_timestamp_seconds{namespace="n", name="db", client="prod"}', values: '31536000x60'}
  - {series: 'quorate_client_copy_expiry_timestamp_seconds{namespace="n", name="db", client="prod"}', values: '867600x60'}
  - {series: 'quorate_client_copy_expiry_timestamp_seconds{namespace="n", name="db", client="new"}', values: '31536000x60'}
  alert_rule_test:
  - eval_time: 1h
    alertname: QuorateCopiedCertificateEnds
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db, client: prod}
      exp_annotations:
        summary: 'copied credentials of client prod of EtcdCluster n/db expire in 10d 0h 0m 0s'
        description: 'Replace the copies, for example by rolling out the control plane, and confirm that on the Secret.'
        runbook: docs/runbooks/certificates.md

- name: leader changes, slow disk, slow network
  interval: 1m
  input_series:
  - {series: 'etcd_server_leader_changes_seen_total{namespace="n", etcd_cluster="db", pod="a"}', values: '1+1x60'}
  - {series: 'etcd_server_has_leader{namespace="n", etcd_cluster="db", pod="a"}', values: '1x30 0x30'}
  # 98 % take less than 8 ms: the p99 lies between 8 and 16 ms.
  - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", le="0.008"}', values: '0+98x60'}
  - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", le="0.016"}', values: '0+100x60'}
  - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", le="+Inf"}', values: '0+100x60'}
  # The p99 lies between 16 and 32 ms; the threshold is 25 ms.
  - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", le="0.016"}', values: '0+90x60'}
  - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", le="0.032"}', values: '0+100x60'}
  - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", le="+Inf"}', values: '0+100x60'}
  - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", To="b", le="0.0064"}', values: '0+10x60'}
  - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", To="b", le="0.0128"}', values: '0+100x60'}
  - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{namespace="n", etcd_cluster="db", pod="a", To="b", le="+Inf"}', values: '0+100x60'}
  - {series: 'quorate_leader{}', values: '1x60'}
  alert_rule_test:
  - eval_time: 30m
    alertname: EtcdLeaderChanges
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db}
      exp_annotations:
        summary: 'etcd n/db had 15 leader changes in 15 minutes'
        description: 'Frequent elections are caused by a slow disk or network of the leader.'
        runbook: docs/runbooks/slow-disk.md
  - {eval_time: 9m, alertname: EtcdWalFsyncSlow}
  - eval_time: 30m
    alertname: EtcdWalFsyncSlow
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db, pod: a}
      exp_annotations:
        summary: 'p99 WAL fsync latency of a is 12ms'
        description: 'Every write waits for it. Above 10 ms the disk is too slow for etcd, or shared.'
        runbook: docs/runbooks/slow-disk.md
  - eval_time: 30m
    alertname: EtcdBackendCommitSlow
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db, pod: a}
      exp_annotations:
        summary: 'p99 database commit latency of a is 30.4ms'
        description: 'Above 25 ms the disk is too slow for etcd, or shared.'
        runbook: docs/runbooks/slow-disk.md
  - eval_time: 30m
    alertname: EtcdPeerRoundTripSlow
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db, pod: a, To: b}
      exp_annotations:
        summary: 'p99 round trip time from a to member b is 12.73ms'
        description: 'Above 10 ms within one data center, the network or the other member is slow.'
        runbook: docs/runbooks/slow-disk.md
  - {eval_time: 30m, alertname: EtcdNoLeader}
  - eval_time: 35m
    alertname: EtcdNoLeader
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, etcd_cluster: db}
      exp_annotations:
        summary: 'no member of etcd n/db has a leader'
        description: 'Writes and linearizable reads fail.'
        runbook: docs/runbooks/quorum-lost.md

- name: database close to its quota
  interval: 1m
  input_series:
  - {series: 'etcd_mvcc_db_total_size_in_bytes{namespace="n", etcd_cluster="db", pod="a"}', values: '600+1x300'}
  - {series: 'etcd_mvcc_db_total_size_in_bytes{namespace="n", etcd_cluster="db", pod="b"}', values: '500x300'}
  - {series: 'etcd_server_quota_backend_bytes{namespace="n", etcd_cluster="db", pod="a"}', values: '1000x300'}
  - {series: 'etcd_server_quota_backend_bytes{namespace="n", etcd_cluster="db", pod="b"}', values: '1000x300'}
  - {series: 'quorate_leader{}', values: '1x300'}
  alert_rule_test:
  - {eval_time: 3h, alertname: EtcdDatabaseNearQuota}
  - eval_time: 4h
    alertname: EtcdDatabaseNearQuota
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db}
      exp_annotations:
        summary: 'etcd n/db uses 84% of its quota'
        description: 'At 100% writes are rejected. kubectl quorate top shows what fills it.'
        runbook: docs/runbooks/nospace.md
  - {eval_time: 1h, alertname: EtcdDatabaseFullSoon}
  - eval_time: 210m
    alertname: EtcdDatabaseFullSoon
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db}
      exp_annotations:
        summary: 'etcd n/db will be full within four hours at its current growth'
        description: 'kubectl quorate top shows what fills it.'
        runbook: docs/runbooks/nospace.md

- name: lost members, alarms, expiring certificates
  interval: 1m
  input_series:
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="QuorumHealthy"}', values: '1x20 0x40'}
  - {series: 'quorate_cluster_condition{namespace="n", name="hibernated", type="QuorumHealthy"}', values: '0x60'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="hibernated"}', values: '0x60'}
  - {series: 'quorate_cluster_members_ready{namespace="n", name="hibernated"}', values: '0x60'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="db"}', values: '3x60'}
  - {series: 'quorate_cluster_members_ready{namespace="n", name="db"}', values: '3x5 2x15 1x40'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="five"}', values: '5x60'}
  - {series: 'quorate_cluster_members_ready{namespace="n", name="five"}', values: '4x60'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="AlarmsClear"}', values: '0x60'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="RecoveryRequired"}', values: '0x30 1x30'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="DiskFull"}', values: '0x10 1x50'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="BackupsLeft"}', values: '_x10 1x50'}
  - {series: 'quorate_cluster_blocked{namespace="n", name="db", reason="NoSpaceStillFull"}', values: '1x60'}
  - {series: 'quorate_cluster_certificate_expiry_timestamp_seconds{namespace="n", name="db"}', values: '606600x60'}
  alert_rule_test:
  - eval_time: 12m
    alertname: QuorateQuorumAtRisk
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db}
      exp_annotations:
        summary: 'EtcdCluster n/db has 2 healthy voters: one more failure loses quorum'
        description: 'kubectl quorate explain shows the missing member and its repair.'
        runbook: docs/runbooks/member-lost.md
  - {eval_time: 20m, alertname: QuorateQuorumLost}
  - eval_time: 25m
    alertname: QuorateQuorumLost
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, name: db, type: QuorumHealthy}
      exp_annotations:
        summary: 'EtcdCluster n/db has lost its quorum'
        description: 'kubectl quorate explain shows the recovery.'
        runbook: docs/runbooks/quorum-lost.md
  - {eval_time: 29m, alertname: QuorateRecoveryRequired}
  - eval_time: 35m
    alertname: QuorateRecoveryRequired
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, name: db, type: RecoveryRequired}
      exp_annotations:
        summary: 'EtcdCluster n/db recovery requires approval'
        description: 'kubectl quorate explain shows the plan, the potential data loss and the hash.'
        runbook: docs/runbooks/quorum-lost.md
  - eval_time: 5m
    alertname: QuorateAlarm
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, name: db, type: AlarmsClear}
      exp_annotations:
        summary: 'EtcdCluster n/db has an alarm: NOSPACE or CORRUPT'
        description: 'With NOSPACE, writes are rejected. The event SpaceUsed shows what fills the database.'
        runbook: docs/runbooks/nospace.md
  - {eval_time: 5m, alertname: QuorateBackupsLeft}
  - eval_time: 15m
    alertname: QuorateBackupsLeft
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db, type: BackupsLeft}
      exp_annotations:
        summary: 'EtcdCluster n/db lacks the data of an earlier cluster whose backups are in its store'
        description: 'It may have started empty after a loss. kubectl quorate explain describes those backups.'
        runbook: docs/runbooks/restore.md
  - {eval_time: 10m, alertname: QuorateDiskFull}
  - eval_time: 15m
    alertname: QuorateDiskFull
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, name: db, type: DiskFull}
      exp_annotations:
        summary: 'a member of EtcdCluster n/db has no space left on its disk'
        description: 'It writes nothing. kubectl quorate explain names the member and the remedy.'
        runbook: docs/runbooks/nospace.md
  - eval_time: 20m
    alertname: QuorateClusterBlocked
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db, reason: NoSpaceStillFull}
      exp_annotations:
        summary: 'EtcdCluster n/db is blocked: NoSpaceStillFull'
        description: 'kubectl quorate explain shows the cause and the remedy.'
        runbook: docs/runbooks/README.md
  # Seven days remain after 30 minutes.
  - {eval_time: 30m, alertname: QuorateCertificateEnds}
  - eval_time: 50m
    alertname: QuorateCertificateEnds
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db}
      exp_annotations:
        summary: 'a certificate of EtcdCluster n/db expires in 6d 23h 40m 0s'
        description: 'The operator should have renewed it: kubectl quorate explain shows the cause.'
        runbook: docs/runbooks/certificates.md
  - eval_time: 10m
    alertname: QuorateNoOperator
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations:
        summary: 'Quorate operator is down'
        description: 'Clusters keep serving, but nothing is repaired and no backup is taken.'
        runbook: docs/runbooks/README.md

- name: failing watch
  interval: 1m
  input_series:
  - {series: 'quorate_watches_failing{kind="EtcdBackup"}', values: '1x10'}
  - {series: 'quorate_watches_failing{kind="Pod"}', values: '0x10'}
  alert_rule_test:
  - eval_time: 6m
    alertname: QuorateWatchFailing
    exp_alerts:
    - exp_labels: {severity: critical, kind: EtcdBackup}
      exp_annotations:
        summary: 'Quorate operator cannot watch objects of kind EtcdBackup'
        description: 'It may miss changes and failures. Its log and /readyz show the error.'
        runbook: docs/runbooks/README.md

- name: overdue, failed and missing backups
  interval: 4m
  input_series:
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="db"}', values: '3x500'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="unsaved"}', values: '3x500'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="hibernated"}', values: '0x500'}
  - {series: 'quorate_cluster_backup_verified_timestamp_seconds{namespace="n", name="db", pod="leader"}', values: '0x500'}
  - {series: 'quorate_cluster_backup_verified_timestamp_seconds{namespace="n", name="db", pod="standby"}', values: '0x500'}
  - {series: 'quorate_cluster_backup_verified_timestamp_seconds{namespace="n", name="hibernated"}', values: '0x500'}
  - {series: 'quorate_cluster_backup_verified_timestamp_seconds{namespace="n", name="deleted"}', values: '0x500'}
  - {series: 'quorate_backup_phase{namespace="n", name="db-1", phase="Failed"}', values: '1x500'}
  - {series: 'quorate_backup_phase{namespace="n", name="db-2", phase="Unusable"}', values: '1x500'}
  - {series: 'quorate_backup_scheduled_timestamp_seconds{namespace="n", name="hourly"}', values: '3600x500'}
  - {series: 'quorate_backup_verified_timestamp_seconds{namespace="n", name="hourly"}', values: '0x500'}
  - {series: 'quorate_leader{}', values: '1x500'}
  alert_rule_test:
  - {eval_time: 25h, alertname: QuorateNoVerifiedBackup}
  - eval_time: 26h
    alertname: QuorateNoVerifiedBackup
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db}
      exp_annotations:
        summary: 'the newest verified backup of EtcdCluster n/db is 1d 2h 0m 0s old'
        description: 'kubectl get etcdbackups shows failed backups.'
        runbook: docs/runbooks/backup-failing.md
  - eval_time: 1h
    alertname: QuorateBackupUnusable
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db-2, phase: Unusable}
      exp_annotations:
        summary: 'EtcdBackup n/db-2 cannot be restored'
        description: 'Its status shows the cause and the remedy.'
        runbook: docs/runbooks/backup-failing.md
  - {eval_time: 24h, alertname: QuorateNeverBackedUp}
  - eval_time: 26h
    alertname: QuorateNeverBackedUp
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: unsaved}
      exp_annotations:
        summary: 'EtcdCluster n/unsaved has no verified backup'
        description: 'Create an EtcdBackup with a schedule.'
        runbook: docs/runbooks/backup-failing.md
  - eval_time: 1h
    alertname: QuorateBackupFailed
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db-1, phase: Failed}
      exp_annotations:
        summary: 'EtcdBackup n/db-1 has failed'
        description: 'Its status shows the cause and the remedy.'
        runbook: docs/runbooks/backup-failing.md
  - {eval_time: 1h, alertname: QuorateScheduleFails}
  - eval_time: 3h
    alertname: QuorateScheduleFails
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: hourly}
      exp_annotations:
        summary: 'EtcdBackup n/hourly has no verified backup since its last scheduled time'
        description: 'The status of the backups with the label quorate.dev/scheduled-by: hourly shows the cause.'
        runbook: docs/runbooks/backup-failing.md
- name: a recorder that stops is reported, and so is its gap
  interval: 1m
  input_series:
  - {series: 'quorate_archive_newest_timestamp_seconds{namespace="n", name="log"}', values: '0+60x10 600x30'}
  - {series: 'quorate_archive_recording{namespace="n", name="log"}', values: '1x40'}
  - {series: 'quorate_archive_gap_timestamp_seconds{namespace="n", name="log"}', values: '60x120'}
  alert_rule_test:
  - {eval_time: 20m, alertname: QuorateArchiveLagging}
  - eval_time: 30m
    alertname: QuorateArchiveLagging
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: log}
      exp_annotations:
        summary: 'The continuous backup n/log is not current'
        description: 'Recent writes may not be restorable. Its condition Archiving shows the cause.'
        runbook: docs/continuous-backup.md
  - eval_time: 30m
    alertname: QuorateArchiveGap
    exp_alerts:
    - exp_labels: {severity: info, namespace: n, name: log}
      exp_annotations:
        summary: 'The continuous backup n/log has a new gap'
        description: 'Some times cannot be restored. status.archive.gaps shows the cause.'
        runbook: docs/continuous-backup.md
  - {eval_time: 90m, alertname: QuorateArchiveGap}
- name: different data fires, and unverified data does not
  interval: 1m
  input_series:
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="DataVerified"}', values: '-1 1 0'}
  alert_rule_test:
  - {eval_time: 0m, alertname: QuorateDataDiffers}
  - eval_time: 2m
    alertname: QuorateDataDiffers
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, name: db, type: DataVerified}
      exp_annotations:
        summary: 'the members of EtcdCluster n/db have different data'
        description: 'Clients may read wrong values. kubectl quorate explain names the members and the keys.'
        runbook: docs/runbooks/corruption.md
- name: only the cluster that halts an update fires
  interval: 1m
  input_series:
  - {series: 'quorate_cluster_update_failed{namespace="n", name="db"}', values: '1x5'}
  - {series: 'quorate_cluster_update_failed{namespace="n", name="waiting"}', values: '0x5'}
  alert_rule_test:
  - eval_time: 3m
    alertname: QuorateUpdateHalted
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db}
      exp_annotations:
        summary: 'an update from the operator failed in EtcdCluster n/db'
        description: 'No other cluster gets it. kubectl quorate explain shows the failure.'
        runbook: docs/runbooks/upgrade.md
