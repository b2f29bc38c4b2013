scenario: saturated-uplink
teaches: Transfers fill the uplink in one direction, then in the other; congestion moves nothing.
network:
  rate_mbit: 10
  queue_ms: 400
steps:
  - fault: saturate
    value: up
  - pause_ms: 12000
  - heal: saturate
    value: up
  - fault: saturate
    value: down
  - pause_ms: 12000
  - heal: saturate
    value: down
  - settled: active
    with_standby: true
    within_s: 40
expect:
  owner: active
  moves: 0
  broken_max: 0
