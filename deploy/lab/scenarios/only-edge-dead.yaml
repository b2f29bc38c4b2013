scenario: only-edge-dead
teaches: The only edge loses its power; status names it, and the owner keeps the pool.
steps:
  - fault: power-cut
    on: edge-1
  - pause_ms: 12000
  - heal: power-cut
    on: edge-1
  - settled: active
    with_standby: true
    within_s: 40
expect:
  owner: active
  moves: 0
  outage_s_min: 11
