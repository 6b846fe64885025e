seed: 930
config:
  members: 3
  clients: 3
  keys: 5
  watchers: 2
  pause: 60000
  value_bytes:
  - 8
  - 20
  leases: true
  txns: true
  duration: 6000000
  drop: 76
  duplicate: 158
  reorder: false
  latency: 200
  sync: 100
  drift: 0
  snapshot_count: 50
  catch_up_entries: 20
  segment_bytes: 4096
  commit_interval: 400000
  batch_ops: 3
  page_size: 1024
  pre_vote: true
  tick: 20000
  election_ticks: 10
  checkpoint: false
  watch_buffer: 128
  catch_up_window: 7
  thread_delay: 0
  memory_interval: 5
  release_delay: 0
  append_bytes: 1048576
  compaction_batch: 1000
  compaction_pause: 10000
  log_segments: 2
  transfer: 1000000
  leader_isolation: 0
  auto_compaction: null
  quota: null
  backlog_bytes: 2000
  batch_bytes: 10000
  detects_exits: true
  upstream_leaders: false
  late_proposals: 0
  fast_renewals: false
  impatience: 0
  forced_starts: 0
  mode: Recovery
faults:
- 2085337 ClockJump m3 13964728192538442908
- 2192039 LeaderTransfer m2 9300940665898035349
- 2324582 FullDisk m1 2107675848746580108
- 2441021 TornCatchUp m2 172466962762179724
- 2844697 PowerCutAtSnapshot m4 2580745474441204581
- 2976621 HangingDisk m3 7722901549661905571
- 3079019 HangingDisk m2 3308214613576600454
