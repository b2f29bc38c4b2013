scenario: tunnels-die-on-the-active
teaches: The owner's tunnel is destroyed while its agent is frozen and cannot recreate it; the pool fails over.
steps:
  - fault: agent-freeze
    on: active
  - fault: wireguard-down
    on: active
  - settled: standby
    with_standby: false
  - heal: agent-freeze
    on: active
  - settled: standby
    with_standby: true
expect:
  owner: standby
  moves: 1
  outage_per_floor_max: 1.3
