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
  - {series: 'quorate_backup_phase{namespace="n", name="db-1", phase="Running"}', values: '1x60'}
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
        description: 'At 100% writes are rejected. Run: kubectl quorate top external -n n'
        threshold: '0.80'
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
        description: 'Replace the copies, for example by rolling out the control plane, and confirm that on the Secret. Run: kubectl quorate explain db -n n'
        threshold: '2592000'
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
        description: 'Frequent elections are caused by a slow disk or network of the leader. Run: kubectl quorate doctor db -n n'
        threshold: '4'
        runbook: docs/runbooks/slow-disk.md
  - {eval_time: 9m, alertname: EtcdWalFsyncSlow}
  - eval_time: 30m
    alertname: EtcdWalFsyncSlow
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db, pod: a}
      exp_annotations:
        summary: 'p99 WAL fsync latency of a is 12ms'
        description: 'Every write waits for it. Above 10 ms the disk is too slow for etcd, or shared. Run: kubectl quorate doctor db -n n'
        threshold: '0.010'
        runbook: docs/runbooks/slow-disk.md
  - eval_time: 30m
    alertname: EtcdBackendCommitSlow
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db, pod: a}
      exp_annotations:
        summary: 'p99 database commit latency of a is 30.4ms'
        description: 'Above 25 ms the disk is too slow for etcd, or shared. Run: kubectl quorate doctor db -n n'
        threshold: '0.025'
        runbook: docs/runbooks/slow-disk.md
  - eval_time: 30m
    alertname: EtcdPeerRoundTripSlow
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db, pod: a, To: b}
      exp_annotations:
        summary: 'p99 round trip time from a to member b is 12.73ms'
        description: 'Above 10 ms within one data center, the network or the other member is slow. Run: kubectl quorate doctor db -n n'
        threshold: '0.010'
        runbook: docs/runbooks/slow-disk.md
  - {eval_time: 30m, alertname: EtcdNoLeader}
  - eval_time: 35m
    alertname: EtcdNoLeader
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, etcd_cluster: db}
      exp_annotations:
        summary: 'no member of etcd n/db has a leader'
        description: 'Writes and linearizable reads fail. Run: kubectl quorate explain db -n n'
        runbook: docs/runbooks/quorum-lost.md

- name: one member compacts to stay within its quota, and another restarts
  interval: 1m
  input_series:
  - {series: 'quorate_server_quota_compactions_total{namespace="n", etcd_cluster="db", pod="a"}', values: '0x30 1x120'}
  - {series: 'quorate_server_quota_compactions_total{namespace="n", etcd_cluster="db", pod="b"}', values: '4x10 0x140'}
  alert_rule_test:
  - {eval_time: 25m, alertname: EtcdHistoryCutShort}
  - eval_time: 35m
    alertname: EtcdHistoryCutShort
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db}
      exp_annotations:
        summary: 'etcd n/db has compacted its history early, to stay within its quota'
        description: 'A client may be writing in a loop, and slow watchers have to start again. Run: kubectl quorate top db -n n'
        runbook: docs/runbooks/nospace.md
  - {eval_time: 2h, alertname: EtcdHistoryCutShort}

- name: a member refuses a resource for half an hour
  interval: 1m
  input_series:
  - {series: 'quorate_server_resource_refused{namespace="n", etcd_cluster="db", pod="a", prefix="/registry/events/"}', values: '1x30 0x30'}
  alert_rule_test:
  - eval_time: 5m
    alertname: EtcdResourceRefused
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, etcd_cluster: db, prefix: /registry/events/}
      exp_annotations:
        summary: 'etcd n/db refuses new objects under /registry/events/, which fill its quota'
        description: 'Other prefixes still work. Stop the controller that creates these objects, and delete some of them. Run: kubectl quorate doctor db -n n'
        runbook: docs/runbooks/nospace.md
  - {eval_time: 40m, alertname: EtcdResourceRefused}

- name: a member is sick for changing causes, and another for three minutes
  interval: 1m
  input_series:
  - {series: 'quorate_server_sick{namespace="n", etcd_cluster="db", pod="a", cause="links"}', values: '1x5 0x5 1x5 0x30'}
  - {series: 'quorate_server_sick{namespace="n", etcd_cluster="db", pod="a", cause="no_leader"}', values: '0x5 1x5 0x36'}
  - {series: 'quorate_server_sick{namespace="n", etcd_cluster="db", pod="b", cause="disk"}', values: '0x10 1x2 0x30'}
  alert_rule_test:
  - eval_time: 13m
    alertname: EtcdMemberSick
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db, pod: a}
      exp_annotations:
        summary: 'member a of etcd n/db is much slower than the others, or lacks a link'
        description: 'The others serve, but a further failure would slow the cluster. Run: kubectl quorate doctor db -n n'
        runbook: docs/runbooks/slow-disk.md
  - {eval_time: 25m, alertname: EtcdMemberSick}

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
        description: 'At 100% writes are rejected. Run: kubectl quorate top db -n n'
        threshold: '0.80'
        runbook: docs/runbooks/nospace.md
  - {eval_time: 1h, alertname: EtcdDatabaseFullSoon}
  - eval_time: 210m
    alertname: EtcdDatabaseFullSoon
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, etcd_cluster: db}
      exp_annotations:
        summary: 'etcd n/db will be full within four hours at its current growth'
        description: 'At 100% writes are rejected. Run: kubectl quorate top db -n n'
        threshold: '0.5'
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
        description: 'A member is missing. Run: kubectl quorate explain db -n n'
        runbook: docs/runbooks/member-lost.md
  - {eval_time: 20m, alertname: QuorateQuorumLost}
  - eval_time: 25m
    alertname: QuorateQuorumLost
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, name: db, type: QuorumHealthy}
      exp_annotations:
        summary: 'EtcdCluster n/db has lost its quorum'
        description: 'Writes and linearizable reads fail. Run: kubectl quorate explain db -n n'
        runbook: docs/runbooks/quorum-lost.md
  - {eval_time: 29m, alertname: QuorateRecoveryRequired}
  - eval_time: 35m
    alertname: QuorateRecoveryRequired
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db, type: RecoveryRequired}
      exp_annotations:
        summary: 'EtcdCluster n/db recovery requires approval'
        description: 'The recovery may lose data. Run: kubectl quorate explain db -n n'
        runbook: docs/runbooks/quorum-lost.md
  - eval_time: 5m
    alertname: QuorateAlarm
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, name: db, type: AlarmsClear}
      exp_annotations:
        summary: 'EtcdCluster n/db has an alarm: NOSPACE or CORRUPT'
        description: 'With NOSPACE, writes are rejected. The event SpaceUsed shows what fills the database. Run: kubectl quorate explain db -n n'
        runbook: docs/runbooks/nospace.md
  - {eval_time: 5m, alertname: QuorateBackupsLeft}
  - eval_time: 15m
    alertname: QuorateBackupsLeft
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db, type: BackupsLeft}
      exp_annotations:
        summary: 'EtcdCluster n/db lacks the data of an earlier cluster whose backups are in its store'
        description: 'It may have started empty after a loss. Run: kubectl quorate explain db -n n'
        runbook: docs/runbooks/restore.md
  - {eval_time: 10m, alertname: QuorateDiskFull}
  - eval_time: 15m
    alertname: QuorateDiskFull
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, name: db, type: DiskFull}
      exp_annotations:
        summary: 'a member of EtcdCluster n/db has no space left on its disk'
        description: 'It writes nothing. Run: kubectl quorate explain db -n n'
        runbook: docs/runbooks/nospace.md
  - eval_time: 20m
    alertname: QuorateClusterBlocked
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db, reason: NoSpaceStillFull}
      exp_annotations:
        summary: 'EtcdCluster n/db is blocked: NoSpaceStillFull'
        description: 'The operator cannot continue. Run: kubectl quorate explain db -n n'
        runbook: docs/runbooks/README.md
  # Seven days remain after 30 minutes.
  - {eval_time: 30m, alertname: QuorateCertificateEnds}
  - eval_time: 50m
    alertname: QuorateCertificateEnds
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db}
      exp_annotations:
        summary: 'a certificate of EtcdCluster n/db expires in 6d 23h 40m 0s'
        description: 'It has not been renewed. Run: kubectl quorate explain db -n n'
        threshold: '604800'
        runbook: docs/runbooks/certificates.md
  - eval_time: 10m
    alertname: QuorateNoOperator
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations:
        summary: 'Quorate operator is down'
        description: 'Clusters keep serving, but nothing is repaired and no backup is taken. Run: kubectl get pods -A -l app.kubernetes.io/name=quorate'
        runbook: docs/runbooks/README.md

- name: failing watch
  interval: 1m
  input_series:
  - {series: 'quorate_watches_failing{kind="EtcdBackup", namespace="q", pod="op"}', values: '1x10'}
  - {series: 'quorate_watches_failing{kind="Pod"}', values: '0x10'}
  alert_rule_test:
  - eval_time: 6m
    alertname: QuorateWatchFailing
    exp_alerts:
    - exp_labels: {severity: critical, kind: EtcdBackup, namespace: q, pod: op}
      exp_annotations:
        summary: 'Quorate operator cannot watch objects of kind EtcdBackup'
        description: 'It may miss changes and failures. Its log and /readyz show the error. Run: kubectl logs op -n q'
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
        description: 'A newer one is overdue. Run: kubectl quorate status db -n n'
        threshold: '3600'
        runbook: docs/runbooks/backup-failing.md
  - eval_time: 1h
    alertname: QuorateBackupUnusable
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db-2, phase: Unusable}
      exp_annotations:
        summary: 'EtcdBackup n/db-2 cannot be restored'
        description: 'Its status shows the cause and the remedy. Run: kubectl describe etcdbackup db-2 -n n'
        runbook: docs/runbooks/backup-failing.md
  - {eval_time: 24h, alertname: QuorateNeverBackedUp}
  - eval_time: 26h
    alertname: QuorateNeverBackedUp
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: unsaved}
      exp_annotations:
        summary: 'EtcdCluster n/unsaved has no verified backup'
        description: 'Create an EtcdBackup with a schedule. Run: kubectl quorate status unsaved -n n'
        runbook: docs/runbooks/backup-failing.md
  - eval_time: 1h
    alertname: QuorateBackupFailed
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: db-1, phase: Failed}
      exp_annotations:
        summary: 'EtcdBackup n/db-1 has failed'
        description: 'Its status shows the cause and the remedy. Run: kubectl describe etcdbackup db-1 -n n'
        runbook: docs/runbooks/backup-failing.md
  - {eval_time: 1h, alertname: QuorateScheduleFails}
  - eval_time: 3h
    alertname: QuorateScheduleFails
    exp_alerts:
    - exp_labels: {severity: warning, namespace: n, name: hourly}
      exp_annotations:
        summary: 'EtcdBackup n/hourly has no verified backup since its last scheduled time'
        description: 'The scheduled backup has failed or has not run. Run: kubectl describe etcdbackup hourly -n n'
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
        description: 'Recent writes may not be restorable. Its condition Archiving shows the cause. Run: kubectl describe etcdbackup log -n n'
        threshold: '600'
        runbook: docs/continuous-backup.md
  - eval_time: 30m
    alertname: QuorateArchiveGap
    exp_alerts:
    - exp_labels: {severity: info, namespace: n, name: log}
      exp_annotations:
        summary: 'The continuous backup n/log has a new gap'
        description: 'Some times cannot be restored. status.archive.gaps shows the cause. Run: kubectl describe etcdbackup log -n n'
        threshold: '3600'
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
        description: 'Clients may read wrong values. Run: kubectl quorate explain db -n n'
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
        description: 'No other cluster gets it. Run: kubectl quorate explain db -n n'
        runbook: docs/runbooks/upgrade.md

- name: a lost quorum gives one page, which ends with it
  interval: 1m
  input_series:
  - {series: 'quorate_leader', values: '1x60'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="db"}', values: '3x60'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="Started"}', values: '1x40'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="Available"}', values: '1x5 0x14 1x20'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="QuorumHealthy"}', values: '1x5 0x14 1x20'}
  - {series: 'etcd_server_has_leader{namespace="n", etcd_cluster="db", pod="a"}', values: '1x5 0x14 1x20'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="Stalled"}', values: '0x5 1x14 0x20'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="RecoveryRequired"}', values: '0x5 1x14 0x20'}
  - {series: 'quorate_cluster_members_ready{namespace="n", name="db"}', values: '3x5 1x14 3x20'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
    eval_time: 7m
    exp_samples: [{labels: '{alertname="QuorateQuorumLost"}', value: 1}]
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 18m
    exp_samples: [{labels: '{alertname="QuorateQuorumLost"}', value: 1}, {labels: '{alertname="QuorateRecoveryRequired"}', value: 1}]
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 22m
    exp_samples: []

- name: an outage that becomes a lost quorum does not page again
  interval: 1m
  input_series:
  - {series: 'quorate_leader', values: '1x60'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="db"}', values: '3x60'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="Available"}', values: '0x40'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="QuorumHealthy"}', values: '1x5 0x14 1x20'}
  - {series: 'quorate_cluster_problem{namespace="n", name="db", type="Available", reason="WritesStalled"}', values: '1x40'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 15m
    exp_samples: [{labels: '{alertname="QuorateUnavailable"}', value: 1}]
  alert_rule_test:
  - eval_time: 2m
    alertname: QuorateUnavailable
    exp_alerts:
    - exp_labels: {severity: critical, namespace: n, name: db}
      exp_annotations:
        summary: EtcdCluster n/db is not available (WritesStalled)
        description: 'Clients cannot write, or the operator cannot tell whether they can. Run: kubectl quorate explain db -n n'
        runbook: docs/runbooks/README.md

- name: a page survives a restart of the operator
  interval: 1m
  input_series:
  - {series: 'quorate_leader', values: '1x5 stale _ 1x9'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="db"}', values: '3x5 stale _ 3x9'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="QuorumHealthy"}', values: '0x5 stale _ 0x9'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 7m
    exp_samples: [{labels: '{alertname="QuorateQuorumLost"}', value: 1}]
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 8m
    exp_samples: [{labels: '{alertname="QuorateQuorumLost"}', value: 1}]

- name: a start that never ends pages nobody
  interval: 1m
  input_series:
  - {series: 'quorate_leader', values: '1x60'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="db"}', values: '3x60'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="Started"}', values: '0x40'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="Available"}', values: '0x40'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="QuorumHealthy"}', values: '0x40'}
  - {series: 'etcd_server_has_leader{namespace="n", etcd_cluster="db", pod="a"}', values: '0x40'}
  - {series: 'quorate_cluster_members_ready{namespace="n", name="db"}', values: '0x40'}
  - {series: 'quorate_cluster_starting{namespace="n", name="db"}', values: '1x40'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 10m
    exp_samples: []
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples: [{labels: '{alertname="QuorateStartOverdue"}', value: 1}]

- name: a cluster that serves can be stalled, badly spread and not restorable
  interval: 1m
  input_series:
  - {series: 'quorate_leader', values: '1x60'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="db"}', values: '3x60'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="Stalled"}', values: '1x40'}
  - {series: 'quorate_cluster_condition{namespace="n", name="db", type="Spread"}', values: '0x40'}
  - {series: 'quorate_cluster_problem{namespace="n", name="db", type="BackupReady", reason="Unusable"}', values: '2x40'}
  - {series: 'quorate_backup_problem{namespace="n", name="db", type="Restorable", reason="WriteFailed"}', values: '1x40'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 35m
    exp_samples: [{labels: '{alertname="QuorateStalled"}', value: 1}, {labels: '{alertname="QuorateSpreadLost"}', value: 1}, {labels: '{alertname="QuorateCannotRestore"}', value: 1}, {labels: '{alertname="QuoratePolicyFailing"}', value: 1}]

- name: a client without credentials fires an alert, and other problems of the platform do not
  interval: 1m
  input_series:
  - {series: 'quorate_cluster_problem{namespace="n", name="db", type="PlatformReady", reason="ClientNotPublished"}', values: '1x20'}
  - {series: 'quorate_cluster_problem{namespace="n", name="other", type="PlatformReady", reason="PlatformRefused"}', values: '1x20'}
  promql_expr_test:
  - expr: count by (name) (ALERTS{alertstate="firing", alertname="QuorateClientAccessWrong"})
    eval_time: 15m
    exp_samples: [{labels: '{name="db"}', value: 1}]

- name: a backup is overdue only after its next scheduled time
  interval: 4m
  input_series:
  - {series: 'quorate_leader', values: '1x500'}
  - {series: 'quorate_cluster_members_wanted{namespace="n", name="db"}', values: '3x500'}
  - {series: 'quorate_cluster_backup_verified_timestamp_seconds{namespace="n", name="db"}', values: '0x500'}
  - {series: 'quorate_cluster_backup_due_timestamp_seconds{namespace="n", name="db"}', values: '108000x500'}
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 30h
    exp_samples: []
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 32h
    exp_samples: [{labels: '{alertname="QuorateNoVerifiedBackup"}', value: 1}]

- name: memory alerts only if it stays near a limit
  interval: 1m
  input_series:
  - {series: 'quorate_server_memory_anonymous_bytes{namespace="n", etcd_cluster="full", pod="a"}', values: '800x20'}
  - {series: 'quorate_server_memory_limit_bytes{namespace="n", etcd_cluster="full", pod="a"}', values: '1000x20'}
  - {series: 'quorate_server_memory_anonymous_bytes{namespace="n", etcd_cluster="burst", pod="a"}', values: '300x15 900x4'}
  - {series: 'quorate_server_memory_limit_bytes{namespace="n", etcd_cluster="burst", pod="a"}', values: '1000x20'}
  - {series: 'quorate_server_memory_anonymous_bytes{namespace="n", etcd_cluster="unlimited", pod="a"}', values: '800x20'}
  - {series: 'quorate_server_memory_limit_bytes{namespace="n", etcd_cluster="unlimited", pod="a"}', values: '0x20'}
  promql_expr_test:
  - expr: count by (etcd_cluster) (ALERTS{alertstate="firing", alertname="EtcdMemoryNearLimit"})
    eval_time: 20m
    exp_samples: [{labels: '{etcd_cluster="full"}', value: 1}]
