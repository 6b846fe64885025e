seed: 480
config:
  members: 3
  clients: 5
  keys: 3
  watchers: 0
  pause: 20000
  value_bytes:
  - 8
  - 20
  leases: false
  txns: true
  duration: 8000000
  drop: 11
  duplicate: 155
  reorder: true
  latency: 2000
  sync: 2000
  drift: 20
  snapshot_count: 50
  catch_up_entries: 20
  segment_bytes: 4096
  commit_interval: 400000
  batch_ops: 10000
  page_size: 4096
  pre_vote: true
  tick: 100000
  election_ticks: 5
  checkpoint: true
  watch_buffer: 128
  catch_up_window: 1
  thread_delay: 300
  memory_interval: 20
  release_delay: 30000000
  append_bytes: 1048576
  compaction_batch: 1000
  compaction_pause: 10000
  log_segments: 1
  transfer: 20000
  leader_isolation: 200
  auto_compaction: null
  quota: null
faults:
- 3866280 EmptyDisk m1 14529420671663002335
- 5691706 IsolatedMember m2 14083623236543307567
- 6622346 IsolatedMember m3 8484347630383564839
