scenario: full-disk-at-the-cut
teaches: The owner loses power while the edge's disk is full; the failover plan was saved earlier and is still executed.
steps:
  - fault: disk
    on: edge-1
    value: full
  - settled: active
    with_standby: true
  - pause_ms: 2000
  - fault: power-cut
    on: active
  - pause_ms: 3000
  - heal: disk
    on: edge-1
    value: full
  - settled: standby
expect:
  owner: standby
  moves: 1
  executed: 1
  outage_per_floor_max: 1.3
