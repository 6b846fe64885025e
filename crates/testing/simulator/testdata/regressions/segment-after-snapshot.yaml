# A member restarted right after a snapshot from the leader, and named its next segment after an index before that snapshot.
seed: 32002377
config:
  members: 5
  clients: 5
  keys: 3
  watchers: 3
  pause: 5000
  value_bytes:
  - 400
  - 1000
  leases: false
  txns: true
  duration: 5400000
  drop: 20
  duplicate: 154
  reorder: false
  latency: 200
  sync: 2000
  drift: 0
  snapshot_count: 50
  catch_up_entries: 20
  segment_bytes: 4096
  commit_interval: 100000
  batch_ops: 3
  page_size: 4096
  pre_vote: true
  tick: 20000
  election_ticks: 10
  checkpoint: true
  watch_buffer: 1
  catch_up_window: 7
  thread_delay: 30000
  memory_interval: 20
  release_delay: 1000000
  append_bytes: 200
  compaction_batch: 5
  compaction_pause: 10000
  log_segments: 5
  transfer: 20000
  leader_isolation: 0
  auto_compaction: 16
  quota: 60960
  backlog_bytes: 2000
  batch_bytes: 10000
faults:
- 2341061 MembershipChange m3 2148034320118605615
- 2743468 PowerCutAtSnapshot m5 16513625161157354609
- 3289678 MembershipChange m2 18022722630730305119
