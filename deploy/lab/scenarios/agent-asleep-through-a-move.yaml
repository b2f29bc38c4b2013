scenario: agent-asleep-through-a-move
teaches: The owner's agent is frozen during a planned move; it releases the pool when it resumes, and no packet is lost.
steps:
  - fault: agent-freeze
    on: active
  - pause_ms: 1500
  - move: standby
  - settled: standby
  - heal: agent-freeze
    on: active
  - settled: standby
    with_standby: true
expect:
  owner: standby
  moves: 1
  lost_max: 0
