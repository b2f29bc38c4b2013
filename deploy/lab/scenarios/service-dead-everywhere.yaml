scenario: service-dead-everywhere
teaches: The health check fails on every gateway; nothing moves, and status is not OK.
health_check: true
steps:
  - fault: service-kill
    on: worker-1
  - pause_ms: 12000
  - heal: service-kill
    on: worker-1
  - settled: active
    with_standby: true
    within_s: 40
expect:
  owner: active
  moves: 0
  outage_s_min: 11
