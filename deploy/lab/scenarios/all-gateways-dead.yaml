scenario: all-gateways-dead
teaches: Both gateways lose their power; status names them, and service resumes when they boot.
steps:
  - fault: power-cut
    on: standby
  - fault: power-cut
    on: active
  - pause_ms: 11000
  - heal: power-cut
    on: active
  - heal: power-cut
    on: standby
  - settled: any
    with_standby: true
    within_s: 40
expect:
  moves_max: 1
  outage_s_min: 11
