scenario: large-packets-lost-on-the-active
teaches: The path to the owner drops large packets while small probes, BFD and heartbeats pass; the pool moves.
steps:
  - fault: narrow-path
    on: active
  - settled: standby
    within_s: 3
  - heal: narrow-path
    on: active
  - settled: standby
    with_standby: true
expect:
  owner: standby
  moves: 1
  lost_max: 0
