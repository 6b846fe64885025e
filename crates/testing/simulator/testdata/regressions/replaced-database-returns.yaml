seed: 7100522
config:
  members: 3
  clients: 2
  keys: 3
  watchers: 3
  pause: 5000
  value_bytes:
  - 400
  - 1000
  leases: true
  txns: true
  duration: 8000000
  drop: 0
  duplicate: 0
  reorder: false
  latency: 10000
  sync: 2000
  drift: 20
  snapshot_count: 10
  catch_up_entries: 5
  segment_bytes: 4096
  commit_interval: 10000
  batch_ops: 3
  page_size: 1024
  pre_vote: true
  tick: 100000
  election_ticks: 4
  checkpoint: false
  watch_buffer: 1
  catch_up_window: 1
  thread_delay: 0
  memory_interval: 20
  release_delay: 30000000
  append_bytes: 200
  compaction_batch: 1
  compaction_pause: 10000
  log_segments: 5
  transfer: 200000
  leader_isolation: 200
  auto_compaction: 47
  quota: 30240
  backlog_bytes: 2000
  batch_bytes: 100000
  detects_exits: false
  upstream_leaders: true
  late_proposals: 0
  fast_renewals: false
  impatience: 500
  mode: Recovery
faults:
- 2362456 EmptyDisk m2 3556600576257535592
- 2769239 ClockJump m1 10898314638274037709
- 3210417 Backup m1 7174102642337452591
- 3608245 PowerCutEverywhere m3 6097818206376681397
