scenario: transit-link-cut
teaches: The edge loses its transit link while its tunnels stay up; status names the edge.
steps:
  - fault: transit-cut
    on: edge-1
  - pause_ms: 12000
  - heal: transit-cut
    on: edge-1
  - settled: active
    with_standby: true
    within_s: 40
expect:
  owner: active
  moves: 0
  outage_s_min: 11
