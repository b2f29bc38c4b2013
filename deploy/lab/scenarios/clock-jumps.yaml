scenario: clock-jumps
teaches: The owner's clock jumps an hour ahead, then the edge's an hour back; liveness and timers ignore the wall clock.
steps:
  - fault: clock-jump
    on: active
    value: +1h
  - pause_ms: 3000
  - heal: clock-jump
    on: active
    value: +1h
  - settled: active
    with_standby: true
  - fault: clock-jump
    on: edge-1
    value: -1h
  - settled: active
    with_standby: true
  - move: standby
  - settled: standby
    with_standby: true
  - heal: clock-jump
    on: edge-1
    value: -1h
  - settled: standby
    with_standby: true
expect:
  owner: standby
  moves: 1
  lost_max: 0
