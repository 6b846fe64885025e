seed: 381
config:
  members: 3
  clients: 4
  keys: 3
  watchers: 1
  pause: 60000
  value_bytes:
  - 400
  - 1000
  leases: true
  txns: true
  duration: 8000000
  drop: 39
  duplicate: 17
  reorder: false
  latency: 200
  sync: 100
  drift: 20
  snapshot_count: 50
  catch_up_entries: 200
  segment_bytes: 65536
  commit_interval: 400000
  batch_ops: 3
  page_size: 512
  pre_vote: true
  tick: 100000
  election_ticks: 4
  checkpoint: false
  watch_buffer: 3
  catch_up_window: 7
  thread_delay: 0
  memory_interval: 100
  release_delay: 30000000
  append_bytes: 1048576
  compaction_batch: 5
  compaction_pause: 10000
  log_segments: 5
  transfer: 1000000
  leader_isolation: 0
  auto_compaction: null
  quota: 25120
  backlog_bytes: 67108864
  batch_bytes: 10000
  detects_exits: true
  upstream_leaders: true
  late_proposals: 0
  fast_renewals: true
  impatience: 0
  forced_starts: 0
  mode: Recovery
faults:
- 2135671 TornCatchUp m1 17913152327753922050
- 2938207 PeriodicPause m1 12167575152504319535
- 3238578 Defragmentation m4 7371375427784524430
- 4311302 Defragmentation m1 4764782867995704178
- 4515392 PowerCutAtMessage m4 1679164610414852402
- 4996789 MetaBitFlip m3 8231363251787562579
- 5609844 TornCatchUp m3 17155915334652311288
- 6547744 PowerCutAtMessage m4 11031695868683425150
- 7980166 LeaderTransfer m1 10202525470811827504
- 8817935 TornCatchUp m1 9549455155590710196
