scenario: cut-off-and-then-dead
teaches: The owner keeps serving while partitioned from etcd, and a later power cut still fails over at full speed.
steps:
  - fault: partition
    on: active
    value: etcd
  - pause_ms: 5000
  - fault: power-cut
    on: active
  - settled: standby
expect:
  owner: standby
  moves: 1
  outage_per_floor_max: 1.3
