scenario: slow-disk-at-the-cut
teaches: The owner loses power while the edge saves state with 0.5 s per fsync; the failover does not wait for the disk.
steps:
  - fault: disk
    on: edge-1
    value: slow
  - settled: active
    with_standby: true
  - pause_ms: 2000
  - fault: nat-remap
    on: nat-a
  - pause_ms: 1500
  - fault: route-flush
    on: edge-1
  - fault: power-cut
    on: active
  - settled: standby
expect:
  owner: standby
  moves: 1
  executed: 1
  outage_per_floor_max: 1.3
