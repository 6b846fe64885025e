# The rules of charts/quorate/monitoring/rules.yaml; a test compares.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: quorate
  namespace: quorate-system
spec:
  groups:
  - name: etcd
    rules:
    - alert: EtcdLeaderChanges
      expr: max by (namespace, etcd_cluster) (increase(etcd_server_leader_changes_seen_total{etcd_cluster!=""}[15m])) >= 4
      labels: {severity: warning}
      annotations:
        summary: 'etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} had {{ $value | humanize }} leader changes in 15 minutes'
        description: 'Frequent elections are caused by a slow disk or network of the leader. Run: kubectl quorate doctor {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/slow-disk.md
        threshold: '4'
    # Pages only if no operator reports that the cluster is unavailable.
    - alert: EtcdNoLeader
      expr: >-
        max by (namespace, etcd_cluster) (etcd_server_has_leader{etcd_cluster!=""}) == 0
        unless on (namespace, etcd_cluster) label_replace(
        max by (namespace, name) (quorate_cluster_condition{type="Available"} != 1 or
        ALERTS{alertstate="firing", alertname=~"QuorateQuorumLost|QuorateUnavailable"}),
        "etcd_cluster", "$1", "name", "(.*)")
      for: 1m
      labels: {severity: critical}
      annotations:
        summary: 'no member of etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} has a leader'
        description: 'Writes and linearizable reads fail. Run: kubectl quorate explain {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/quorum-lost.md
    - alert: EtcdMemberWithoutLeader
      expr: >-
        etcd_server_has_leader{etcd_cluster!=""} == 0
        and on (namespace, etcd_cluster) etcd_server_has_leader{etcd_cluster!=""} == 1
      for: 2m
      labels: {severity: warning}
      annotations:
        summary: 'member {{ $labels.pod }} of etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} has no leader'
        description: 'It is disconnected from the other members, or too slow to keep up. Run: kubectl quorate explain {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/member-lost.md
    - alert: EtcdWalFsyncSlow
      expr: histogram_quantile(0.99, sum by (namespace, etcd_cluster, pod, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket{etcd_cluster!=""}[5m]))) > 0.010
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'p99 WAL fsync latency of {{ $labels.pod }} is {{ $value | humanizeDuration }}'
        description: 'Every write waits for it. Above 10 ms the disk is too slow for etcd, or shared. Run: kubectl quorate doctor {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/slow-disk.md
        threshold: '0.010'
    - alert: EtcdBackendCommitSlow
      expr: histogram_quantile(0.99, sum by (namespace, etcd_cluster, pod, le) (rate(etcd_disk_backend_commit_duration_seconds_bucket{etcd_cluster!=""}[5m]))) > 0.025
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'p99 database commit latency of {{ $labels.pod }} is {{ $value | humanizeDuration }}'
        description: 'Above 25 ms the disk is too slow for etcd, or shared. Run: kubectl quorate doctor {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/slow-disk.md
        threshold: '0.025'
    - alert: EtcdPeerRoundTripSlow
      expr: histogram_quantile(0.99, sum by (namespace, etcd_cluster, pod, To, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket{etcd_cluster!=""}[5m]))) > 0.010
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'p99 round trip time from {{ $labels.pod }} to member {{ $labels.To }} is {{ $value | humanizeDuration }}'
        description: 'Above 10 ms within one data center, the network or the other member is slow. Run: kubectl quorate doctor {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/slow-disk.md
        threshold: '0.010'
    - alert: EtcdMemberSick
      expr: max by (namespace, etcd_cluster, pod) (max_over_time(quorate_server_sick{etcd_cluster!=""}[2m])) == 1
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'member {{ $labels.pod }} of etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} is much slower than the others, or lacks a link'
        description: 'The others serve, but a further failure would slow the cluster. Run: kubectl quorate doctor {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/slow-disk.md
    - alert: EtcdDatabaseNearQuota
      expr: max by (namespace, etcd_cluster) (etcd_mvcc_db_total_size_in_bytes{etcd_cluster!=""} / (etcd_server_quota_backend_bytes{etcd_cluster!=""} > 0)) > 0.80
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} uses {{ $value | humanizePercentage }} of its quota'
        description: 'At 100% writes are rejected. Run: kubectl quorate top {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/nospace.md
        threshold: '0.80'
    - alert: EtcdDatabaseFullSoon
      expr: max by (namespace, etcd_cluster) (predict_linear(etcd_mvcc_db_total_size_in_bytes{etcd_cluster!=""}[1h], 4 * 3600) / (etcd_server_quota_backend_bytes{etcd_cluster!=""} > 0)) > 1 and max by (namespace, etcd_cluster) (etcd_mvcc_db_total_size_in_bytes{etcd_cluster!=""} / (etcd_server_quota_backend_bytes{etcd_cluster!=""} > 0)) > 0.5
      for: 30m
      labels: {severity: warning}
      annotations:
        summary: 'etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} will be full within four hours at its current growth'
        description: 'At 100% writes are rejected. Run: kubectl quorate top {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/nospace.md
        threshold: '0.5'
    - alert: EtcdHistoryCutShort
      expr: sum by (namespace, etcd_cluster) (increase(quorate_server_quota_compactions_total{etcd_cluster!=""}[1h])) > 0
      labels: {severity: warning}
      annotations:
        summary: 'etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} has compacted its history early, to stay within its quota'
        description: 'A client may be writing in a loop, and slow watchers have to start again. Run: kubectl quorate top {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/nospace.md
    - alert: EtcdResourceRefused
      expr: max by (namespace, etcd_cluster, prefix) (quorate_server_resource_refused{etcd_cluster!=""}) == 1
      labels: {severity: critical}
      annotations:
        summary: 'etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} refuses new objects under {{ $labels.prefix }}, which fill its quota'
        description: 'Other prefixes still work. Stop the controller that creates these objects, and delete some of them. Run: kubectl quorate doctor {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/nospace.md
    - alert: EtcdMemoryNearLimit
      expr: max by (namespace, etcd_cluster) (quorate_server_memory_anonymous_bytes{etcd_cluster!=""} / (quorate_server_memory_limit_bytes{etcd_cluster!=""} > 0)) > 0.75
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'a member of etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }} needs {{ $value | humanizePercentage }} of its memory limit'
        description: 'At 100% the members are killed. Raise spec.resources.limits.memory. Run: kubectl quorate doctor {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/memory.md
        threshold: '0.75'
    - alert: EtcdAuditLinesDropped
      expr: sum by (namespace, etcd_cluster) (increase(quorate_server_audit_lines_dropped_total{etcd_cluster!=""}[10m])) > 0
      for: 1m
      labels: {severity: warning}
      annotations:
        summary: 'lines are missing from the audit log of etcd {{ $labels.namespace }}/{{ $labels.etcd_cluster }}'
        description: 'The output of a member is too slow, or has failed. Check its log and its node. Run: kubectl quorate explain {{ $labels.etcd_cluster }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/noisy-client.md
  - name: quorate
    rules:
    # Of these two, the one that fires first holds back the other. It keeps firing while no operator leads.
    - alert: QuorateQuorumLost
      expr: >-
        max by (namespace, name, type) (quorate_cluster_condition{type="QuorumHealthy"} == 0)
        and on (namespace, name) quorate_cluster_members_wanted > 0
        unless on (namespace, name) quorate_cluster_condition{type="Started"} == 0
        unless on (namespace, name) ALERTS{alertstate="firing", alertname="QuorateUnavailable"}
        or max by (namespace, name, type) (ALERTS{alertstate="firing", alertname="QuorateQuorumLost"}) unless on () quorate_leader == 1
      for: 1m
      labels: {severity: critical}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has lost its quorum{{ with printf "quorate_cluster_problem{namespace=%q, name=%q} == 1" $labels.namespace $labels.name | query }} ({{ . | first | label "reason" }}){{ end }}'
        description: 'Writes and linearizable reads fail. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/quorum-lost.md
    - alert: QuorateUnavailable
      expr: >-
        max by (namespace, name) (quorate_cluster_condition{type="Available"} != 1)
        and on (namespace, name) quorate_cluster_members_wanted > 0
        unless on (namespace, name) quorate_cluster_condition{type="Started"} == 0
        unless on (namespace, name) ALERTS{alertstate="firing", alertname="QuorateQuorumLost"}
        or max by (namespace, name) (ALERTS{alertstate="firing", alertname="QuorateUnavailable"}) unless on () quorate_leader == 1
      for: 1m
      labels: {severity: critical}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} is not available{{ with printf "quorate_cluster_problem{namespace=%q, name=%q} == 1" $labels.namespace $labels.name | query }} ({{ . | first | label "reason" }}){{ end }}'
        description: 'Clients cannot write, or the operator cannot tell whether they can. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/README.md
    - alert: QuorateStalled
      expr: >-
        max by (namespace, name) (quorate_cluster_condition{type="Stalled"} == 1)
        unless on (namespace, name) ALERTS{alertstate="firing", alertname=~"QuorateQuorumLost|QuorateUnavailable"}
      for: 2m
      labels: {severity: warning}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} needs your action{{ with printf "quorate_cluster_problem{namespace=%q, name=%q, type=~`Stalled`}" $labels.namespace $labels.name | query }} ({{ . | first | label "reason" }}){{ end }}'
        description: 'The operator cannot bring it to its spec. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/README.md
    - alert: QuorateStartOverdue
      expr: max by (namespace, name) (quorate_cluster_starting == 1)
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} does not start{{ with printf "quorate_cluster_problem{namespace=%q, name=%q} == 1" $labels.namespace $labels.name | query }} ({{ . | first | label "reason" }}){{ end }}'
        description: 'It has not served since it was created or woken. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/README.md
    - alert: QuorateSpreadLost
      expr: max by (namespace, name) (quorate_cluster_condition{type="Spread"} == 0)
      for: 30m
      labels: {severity: warning}
      annotations:
        summary: 'the members of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} are not spread{{ with printf "quorate_cluster_problem{namespace=%q, name=%q, type=~`Spread`}" $labels.namespace $labels.name | query }} ({{ . | first | label "reason" }}){{ end }}'
        description: 'The loss of one node or zone may break the quorum. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/production.md
    - alert: QuorateQuorumAtRisk
      expr: >-
        max by (namespace, name) (quorate_cluster_members_ready <= floor(quorate_cluster_members_wanted / 2) + 1
        and quorate_cluster_members_wanted > 1 and quorate_cluster_members_ready < quorate_cluster_members_wanted)
        unless on (namespace, name) quorate_cluster_condition{type="QuorumHealthy"} != 1
        unless on (namespace, name) quorate_cluster_condition{type="Started"} == 0
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has {{ $value }} healthy voters: one more failure loses quorum'
        description: 'A member is missing. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/member-lost.md
    - alert: QuorateRecoveryRequired
      expr: max by (namespace, name, type) (quorate_cluster_condition{type="RecoveryRequired"} == 1)
      labels: {severity: warning}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} recovery requires approval'
        description: 'The recovery may lose data. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/quorum-lost.md
    - alert: QuorateDataDiffers
      expr: max by (namespace, name, type) (quorate_cluster_condition{type="DataVerified"} == 0)
      labels: {severity: critical}
      annotations:
        summary: 'the members of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} have different data'
        description: 'Clients may read wrong values. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/corruption.md
    - alert: QuorateUpdateHalted
      expr: max by (namespace, name) (quorate_cluster_update_failed == 1)
      for: 1m
      labels: {severity: warning}
      annotations:
        summary: 'an update from the operator failed in EtcdCluster {{ $labels.namespace }}/{{ $labels.name }}'
        description: 'No other cluster gets it. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/upgrade.md
    - alert: QuorateDiskFull
      expr: >-
        max by (namespace, name, type) (quorate_cluster_condition{type="DiskFull"} == 1)
        unless on (namespace, name) ALERTS{alertstate="firing", alertname=~"QuorateQuorumLost|QuorateUnavailable"}
      for: 1m
      labels: {severity: critical}
      annotations:
        summary: 'a member of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has no space left on its disk'
        description: 'It writes nothing. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/nospace.md
    - alert: QuorateAlarm
      expr: >-
        max by (namespace, name, type) (quorate_cluster_condition{type="AlarmsClear"} == 0)
        unless on (namespace, name) ALERTS{alertstate="firing", alertname=~"QuorateQuorumLost|QuorateUnavailable|QuorateDataDiffers|QuorateDiskFull"}
      for: 1m
      labels: {severity: critical}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has an alarm: NOSPACE or CORRUPT'
        description: 'With NOSPACE, writes are rejected. The event SpaceUsed shows what fills the database. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/nospace.md
    - alert: QuorateClientNearLimit
      expr: max by (namespace, name, client, limit) (quorate_client_limit_used_ratio >= 0.80)
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: 'client {{ $labels.client }} of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} uses {{ $value | humanizePercentage }} of limits.{{ $labels.limit }}'
        description: 'At 100% its requests are rejected. Run: kubectl quorate top {{ $labels.name }} -n {{ $labels.namespace }} --by client'
        runbook: docs/runbooks/noisy-client.md
        threshold: '0.80'
    # For external clusters, and all others whose members are not scraped.
    - alert: QuorateDatabaseNearQuota
      expr: max by (namespace, name) (quorate_cluster_quota_used_ratio > 0.80 unless on (namespace, name) label_replace(etcd_server_quota_backend_bytes{etcd_cluster!=""}, "name", "$1", "etcd_cluster", "(.*)"))
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} uses {{ $value | humanizePercentage }} of its quota'
        description: 'At 100% writes are rejected. Run: kubectl quorate top {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/nospace.md
        threshold: '0.80'
    - alert: QuorateClusterBlocked
      expr: >-
        max by (namespace, name, reason) (quorate_cluster_blocked == 1)
        unless on (namespace, name) ALERTS{alertstate="firing", alertname=~"QuorateQuorumLost|QuorateUnavailable"}
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} is blocked: {{ $labels.reason }}'
        description: 'The operator cannot continue. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/README.md
    - alert: QuorateCertificateEnds
      expr: max by (namespace, name) (quorate_cluster_certificate_expiry_timestamp_seconds - time() < 604800)
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'a certificate of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} expires in {{ $value | humanizeDuration }}'
        description: 'It has not been renewed. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/certificates.md
        threshold: '604800'
    - alert: QuorateCopiedCertificateEnds
      expr: max by (namespace, name, client) (quorate_client_copy_expiry_timestamp_seconds - time() < 2592000)
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'copied credentials of client {{ $labels.client }} of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} expire in {{ $value | humanizeDuration }}'
        description: 'Replace the copies, for example by rolling out the control plane, and confirm that on the Secret. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/certificates.md
        threshold: '2592000'
    - alert: QuorateClientsMustReload
      expr: max by (namespace, name) (quorate_cluster_problem{type="ClientsMustReload"})
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} changes its client CA within 60 days'
        description: 'Restart the clients that have not read the new CA, such as kube-apiservers. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/certificates.md
    - alert: QuorateClientAccessWrong
      expr: max by (namespace, name, reason) (quorate_cluster_problem{type="PlatformReady", reason=~"ClientNotPublished|PeerPortOpen"})
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'a client of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} lacks its credentials, or can pose as a member ({{ $labels.reason }})'
        description: 'The status names the cause and the remedy. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/access.md
    - alert: QuorateRevocationOverdue
      expr: max by (namespace, name) (quorate_cluster_condition{type="CredentialsRevoked"} == 0)
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'the revocation of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has not finished'
        description: 'Earlier credentials may still work. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/leaked-secret.md
    - alert: QuorateCannotRestore
      expr: >-
        max by (namespace, name) (quorate_cluster_problem{type="BackupReady"})
        and on (namespace, name) quorate_cluster_members_wanted > 0
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: 'the latest state of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} cannot be restored{{ with printf "quorate_cluster_problem{namespace=%q, name=%q, type=~`BackupReady`}" $labels.namespace $labels.name | query }} ({{ . | first | label "reason" }}){{ end }}'
        description: 'A loss of its volumes would lose data. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/backup-failing.md
    - alert: QuoratePolicyFailing
      expr: max by (namespace, name) (quorate_backup_problem{type=~"Ready|Restorable", reason!="NoSource"})
      for: 15m
      labels: {severity: warning}
      annotations:
        summary: 'EtcdBackup {{ $labels.namespace }}/{{ $labels.name }} cannot store or read its backups{{ with printf "quorate_backup_problem{namespace=%q, name=%q, type=~`Ready|Restorable`}" $labels.namespace $labels.name | query }} ({{ . | first | label "reason" }}){{ end }}'
        description: 'Its conditions have the remedy. Run: kubectl describe etcdbackup {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/backup-failing.md
    - alert: QuorateNoVerifiedBackup
      expr: >-
        max by (namespace, name) (time() - quorate_cluster_backup_verified_timestamp_seconds)
        and on (namespace, name) (time() - (quorate_cluster_backup_due_timestamp_seconds
        or on (namespace, name) quorate_cluster_backup_verified_timestamp_seconds + 86400) > 3600)
        and on (namespace, name) quorate_cluster_members_wanted > 0
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'the newest verified backup of EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} is {{ $value | humanizeDuration }} old'
        description: 'A newer one is overdue. Run: kubectl quorate status {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/backup-failing.md
        threshold: '3600'
    - alert: QuorateNeverBackedUp
      expr: max by (namespace, name) (quorate_cluster_members_wanted > 0 unless on (namespace, name) quorate_cluster_backup_verified_timestamp_seconds)
      for: 25h
      labels: {severity: warning}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} has no verified backup'
        description: 'Create an EtcdBackup with a schedule. Run: kubectl quorate status {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/backup-failing.md
    - alert: QuorateBackupFailed
      expr: max by (namespace, name, phase) (quorate_backup_phase{phase="Failed"} == 1)
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'EtcdBackup {{ $labels.namespace }}/{{ $labels.name }} has failed'
        description: 'Its status shows the cause and the remedy. Run: kubectl describe etcdbackup {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/backup-failing.md
    - alert: QuorateBackupUnusable
      expr: max by (namespace, name, phase) (quorate_backup_phase{phase="Unusable"} == 1)
      for: 10m
      labels: {severity: warning}
      annotations:
        summary: 'EtcdBackup {{ $labels.namespace }}/{{ $labels.name }} cannot be restored'
        description: 'Its status shows the cause and the remedy. Run: kubectl describe etcdbackup {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/backup-failing.md
    - alert: QuorateBackupsLeft
      expr: max by (namespace, name, type) (quorate_cluster_condition{type="BackupsLeft"} == 1)
      labels: {severity: warning}
      annotations:
        summary: 'EtcdCluster {{ $labels.namespace }}/{{ $labels.name }} lacks the data of an earlier cluster whose backups are in its store'
        description: 'It may have started empty after a loss. Run: kubectl quorate explain {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/restore.md
    - alert: QuorateScheduleFails
      expr: max by (namespace, name) (quorate_backup_scheduled_timestamp_seconds > quorate_backup_verified_timestamp_seconds)
      for: 2h
      labels: {severity: warning}
      annotations:
        summary: 'EtcdBackup {{ $labels.namespace }}/{{ $labels.name }} has no verified backup since its last scheduled time'
        description: 'The scheduled backup has failed or has not run. Run: kubectl describe etcdbackup {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/backup-failing.md
    - alert: QuorateArchiveLagging
      expr: max by (namespace, name) (time() - quorate_archive_newest_timestamp_seconds > 600 or quorate_archive_recording < 1)
      for: 5m
      labels: {severity: warning}
      annotations:
        summary: 'The continuous backup {{ $labels.namespace }}/{{ $labels.name }} is not current'
        description: 'Recent writes may not be restorable. Its condition Archiving shows the cause. Run: kubectl describe etcdbackup {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/continuous-backup.md
        threshold: '600'
    - alert: QuorateArchiveGap
      expr: max by (namespace, name) (time() - quorate_archive_gap_timestamp_seconds < 3600)
      labels: {severity: info}
      annotations:
        summary: 'The continuous backup {{ $labels.namespace }}/{{ $labels.name }} has a new gap'
        description: 'Some times cannot be restored. status.archive.gaps shows the cause. Run: kubectl describe etcdbackup {{ $labels.name }} -n {{ $labels.namespace }}'
        runbook: docs/continuous-backup.md
        threshold: '3600'
    - alert: QuorateWatchFailing
      expr: quorate_watches_failing > 0
      for: 5m
      labels: {severity: critical}
      annotations:
        summary: 'Quorate operator cannot watch objects of kind {{ $labels.kind }}'
        description: 'It may miss changes and failures. Its log and /readyz show the error. Run: kubectl logs {{ $labels.pod }} -n {{ $labels.namespace }}'
        runbook: docs/runbooks/README.md
    - alert: QuorateNoOperator
      expr: absent(quorate_leader == 1)
      for: 5m
      labels: {severity: critical}
      annotations:
        summary: 'Quorate operator is down'
        description: 'Clusters keep serving, but nothing is repaired and no backup is taken. Run: kubectl get pods -A -l app.kubernetes.io/name=quorate'
        runbook: docs/runbooks/README.md
