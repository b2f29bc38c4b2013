scenario: standby-dies-in-the-move
teaches: The target of a failover loses power too, leaving no gateway; the first one to recover gets the pool.
steps:
  - fault: power-cut
    on: active
  - pause_ms: 300
  - fault: power-cut
    on: standby
  - pause_ms: 3000
  - heal: power-cut
    on: active
  - settled: active
    within_s: 40
  - heal: power-cut
    on: standby
  - settled: active
    with_standby: true
    within_s: 40
expect:
  owner: active
  moves_max: 2
  outage_s_max: 20
