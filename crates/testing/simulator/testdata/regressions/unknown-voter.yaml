seed: 58254
config:
  members: 3
  clients: 4
  keys: 3
  watchers: 1
  pause: 5000
  value_bytes:
  - 8
  - 20
  leases: true
  txns: false
  duration: 7500000
  drop: 0
  duplicate: 0
  reorder: false
  latency: 2000
  sync: 15000
  drift: 100
  snapshot_count: 10
  catch_up_entries: 20
  segment_bytes: 16384
  commit_interval: 400000
  batch_ops: 50
  page_size: 1024
  pre_vote: false
  tick: 50000
  election_ticks: 5
  checkpoint: true
  watch_buffer: 128
  catch_up_window: 1000
  thread_delay: 300
  memory_interval: 100
  release_delay: 0
  append_bytes: 200
  compaction_batch: 5
  compaction_pause: 10000
  log_segments: 1
  transfer: 20000
  leader_isolation: 0
  auto_compaction: null
  quota: null
faults:
- 2200985 MembershipChange m2 13574223997367614543
- 2434960 Kill m3 1479207585299918525
- 2824516 OneWayPartition m1 2997839400859750391
- 3071418 SlowDisk m1 13558781174080589873
- 4037366 MetaBitFlip m1 8908211372120002196
- 4355339 SlowDisk m3 14525095791665936353
- 5014303 MetaBitFlip m3 13909507164239142813
- 5193396 MetaBitFlip m4 6801458998811458682
- 5428672 MembershipChange m1 5972884634645319311
- 5922837 OneWayPartition m3 5206650357617337554
- 6286458 SlowDisk m4 10708194978547266431
- 7017492 Backup m4 7234154323090153554
- 7443112 Backup m3 2859740016028774682
- 7770049 Defragmentation m4 6757293796442574025
- 8053574 Backup m3 1676851909134462820
- 8383976 Kill m4 10842397125289163776
