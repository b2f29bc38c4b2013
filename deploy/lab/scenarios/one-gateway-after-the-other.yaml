scenario: one-gateway-after-the-other
teaches: The second gateway fails just after the first has recovered; each failure causes exactly one move.
steps:
  - fault: power-cut
    on: active
  - settled: standby
  - heal: power-cut
    on: active
  - settled: standby
    with_standby: true
  - fault: power-cut
    on: standby
  - settled: active
  - heal: power-cut
    on: standby
  - settled: active
    with_standby: true
expect:
  owner: active
  moves: 2
  outage_per_floor_max: 1.5
