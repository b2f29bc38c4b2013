scenario: edge-loses-agent-and-bird
teaches: The edge's agent is killed and restarted, then its BIRD; the kernel keeps forwarding, and the pool does not move.
steps:
  - fault: edge-agent-kill
    on: edge-1
  - pause_ms: 5000
  - heal: edge-agent-kill
    on: edge-1
  - settled: active
    with_standby: true
    within_s: 30
  - fault: edge-bird-kill
    on: edge-1
  - pause_ms: 5000
  - heal: edge-bird-kill
    on: edge-1
  - settled: active
    with_standby: true
    within_s: 30
expect:
  owner: active
  moves: 0
  lost_max: 0
