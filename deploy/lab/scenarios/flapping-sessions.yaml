scenario: flapping-sessions
teaches: Both gateways' BGP sessions flap in turn while forwarding continues; each recovers quickly, so nothing moves.
steps:
  - repeat: 2
    steps:
      - fault: bird-freeze
        on: active
      - pause_ms: 1000
      - heal: bird-freeze
        on: active
      - pause_ms: 5000
      - fault: bird-freeze
        on: standby
      - pause_ms: 1000
      - heal: bird-freeze
        on: standby
      - pause_ms: 5000
  - settled: any
    with_standby: true
    within_s: 60
expect:
  owner: active
  moves: 0
  lost_max: 0
