scenario: lame-standby-takes-over
teaches: The owner loses power while the only standby has 30 % loss in each direction; the degraded standby takes over.
steps:
  - fault: loss
    on: standby
    value: 30
  - pause_ms: 5000
  - fault: power-cut
    on: active
  - pause_ms: 3000
  - heal: loss
    on: standby
    value: 30
  - settled: standby
expect:
  owner: standby
  moves: 1
  executed: 1
  outage_per_floor_max: 1.5
