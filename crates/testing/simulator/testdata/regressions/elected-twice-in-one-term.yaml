seed: 2785
config:
  members: 3
  clients: 4
  keys: 3
  watchers: 3
  pause: 20000
  value_bytes:
  - 400
  - 1000
  leases: true
  txns: false
  duration: 8000000
  drop: 73
  duplicate: 114
  reorder: false
  latency: 200
  sync: 100
  drift: 100
  snapshot_count: 10
  catch_up_entries: 5
  segment_bytes: 65536
  commit_interval: 100000
  batch_ops: 10000
  page_size: 512
  pre_vote: true
  tick: 20000
  election_ticks: 20
  checkpoint: false
  watch_buffer: 3
  catch_up_window: 1000
  thread_delay: 3000
  memory_interval: 5
  release_delay: 30000000
  append_bytes: 1
  compaction_batch: 1
  compaction_pause: 10000
  log_segments: 1
  transfer: 1000000
  leader_isolation: 0
  auto_compaction: 57
  quota: 25120
faults:
- 2228229 IsolatedMember m3 796669962811642790
- 2399731 SlowDisk m2 7979126002448146815
- 2674940 CleanRestart m1 3386923255438300159
- 2822723 SlowDisk m3 5138642531870459146
- 3028685 IsolatedMember m3 8943985651040646196
- 3263694 CleanRestart m2 3162584511198043770
- 3527445 SlowDisk m1 9967590776233286987
- 3790196 SlowLink m1 18006637451699497662
- 3926448 IsolatedMember m3 16959502446126517229
- 4110204 SlowLink m3 8698963541421619032
- 4252396 PowerCutEverywhere m1 4737794899993911009
- 4670284 PowerCutEverywhere m2 18254724224896670260
- 4958577 Kill m1 2632803110268778986
