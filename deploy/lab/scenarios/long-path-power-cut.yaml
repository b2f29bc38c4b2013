scenario: long-path-power-cut
teaches: At 300 ms RTT a power cut costs BFD's detection time and one round trip.
network:
  rtt_ms: 300
  jitter_percent: 10
steps:
  - fault: power-cut
    on: active
  - settled: standby
expect:
  owner: standby
  moves: 1
  outage_per_floor_max: 1.5
