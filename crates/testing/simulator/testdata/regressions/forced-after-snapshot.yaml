seed: 63
config:
  members: 3
  clients: 4
  keys: 30
  watchers: 0
  pause: 60000
  value_bytes:
  - 8
  - 20
  leases: false
  txns: true
  duration: 8000000
  drop: 130
  duplicate: 188
  reorder: false
  latency: 200
  sync: 2000
  drift: 100
  snapshot_count: 10
  catch_up_entries: 1
  segment_bytes: 65536
  commit_interval: 400000
  batch_ops: 50
  page_size: 512
  pre_vote: false
  tick: 100000
  election_ticks: 20
  checkpoint: false
  watch_buffer: 3
  catch_up_window: 1000
  thread_delay: 300
  memory_interval: 2
  release_delay: 1000000
  append_bytes: 200
  compaction_batch: 5
  compaction_pause: 300000
  log_segments: 1
  transfer: 20000
  leader_isolation: 0
  auto_compaction: null
  quota: null
  backlog_bytes: 67108864
  batch_bytes: 10000
  detects_exits: false
  upstream_leaders: true
  late_proposals: 0
  fast_renewals: false
  impatience: 0
  forced_starts: 1000
  mode: Recovery
faults:
- 3783243 StrandedWrites m1 15636633288838193506
- 5006958 StrandedWrites m2 14194961658021119615
- 6223856 LyingDisk m1 3623233581286005341
- 7357649 StrandedWrites m2 2300615013834652494
- 8585016 StrandedWrites m3 7968805485231149101
