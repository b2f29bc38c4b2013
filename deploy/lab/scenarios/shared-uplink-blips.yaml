scenario: shared-uplink-blips
teaches: All gateways vanish together for a second and return; the owner keeps the pool.
network: wan
steps:
  - repeat: 3
    steps:
      - fault: uplink-cut
        on: nat-a
      - pause_ms: 1000
      - heal: uplink-cut
        on: nat-a
      - pause_ms: 2000
      - settled: any
        with_standby: true
        within_s: 40
expect:
  owner: active
  moves: 0
  outage_s_min: 0.9
