scenario: routes-rules-and-nftables-flushed
teaches: The edge's routes are flushed, then the owner's rules, routes and nftables; the agents restore theirs, and nothing moves.
steps:
  - fault: route-flush
    on: edge-1
  - pause_ms: 2000
  - fault: rule-flush
    on: active
  - pause_ms: 2000
  - fault: route-flush
    on: active
  - pause_ms: 2000
  - fault: nft-flush
    on: active
  - pause_ms: 2000
  - heal: nft-flush
    on: active
  - settled: active
    with_standby: true
expect:
  owner: active
  moves: 0
  outage_per_detection_max: 0.66
