scenario: forward-drop-on-the-edge
teaches: The edge's forward policy becomes drop; no move helps, and status names the edge.
steps:
  - fault: forward-drop
    on: edge-1
  - pause_ms: 12000
  - heal: forward-drop
    on: edge-1
  - settled: active
    with_standby: true
    within_s: 40
expect:
  owner: active
  moves: 0
  outage_s_min: 11
