scenario: dnat-missing-on-the-active
teaches: The health check fails on the owner and passes on the standby, so the pool moves once.
health_check: true
steps:
  - fault: dnat-missing
    on: active
  - settled: standby
  - heal: dnat-missing
    on: active
  - settled: standby
    with_standby: true
    within_s: 40
expect:
  owner: standby
  moves: 1
  outage_s_max: 10
