scenario: leader-killed-at-the-cut
teaches: The leader and the owner fail together; the next leader records the edge's failover exactly once.
steps:
  - fault: orchestrator-kill
    on: leader
  - fault: power-cut
    on: active
  - settled: standby
    within_s: 40
  - heal: orchestrator-kill
    on: leader
  - heal: power-cut
    on: active
  - settled: standby
    with_standby: true
    within_s: 40
expect:
  owner: standby
  moves: 1
  executed: 1
  outage_per_floor_max: 1.3
