scenario: leaders-come-and-go
teaches: Three leaders in turn are killed, stopped and frozen; another takes over each time, and no packet is lost.
steps:
  - fault: orchestrator-kill
    on: leader
  - settled: active
    within_s: 30
  - heal: orchestrator-kill
    on: leader
  - pause_ms: 2000
  - fault: orchestrator-term
    on: leader
  - settled: active
    within_s: 30
  - heal: orchestrator-term
    on: leader
  - pause_ms: 2000
  - fault: orchestrator-freeze
    on: leader
  - pause_ms: 4000
  - heal: orchestrator-freeze
    on: leader
  - settled: active
    with_standby: true
    within_s: 30
expect:
  owner: active
  moves: 0
  lost_max: 0
