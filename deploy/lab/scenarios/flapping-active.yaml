scenario: flapping-active
teaches: The owner's links flap every 2 s for 20 s; the pool moves once and does not return.
steps:
  - repeat: 5
    steps:
      - fault: link-cut
        on: active
      - pause_ms: 2000
      - heal: link-cut
        on: active
      - pause_ms: 2000
  - settled: standby
expect:
  owner: standby
  moves: 1
  outage_per_floor_max: 1.3
