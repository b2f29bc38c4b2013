scenario: firewall-on-the-active
teaches: A firewall on the owner drops new connections; the pool moves, and the established probe flow loses no packet.
steps:
  - fault: firewall
    on: active
  - settled: standby
  - heal: firewall
    on: active
  - settled: standby
    with_standby: true
expect:
  owner: standby
  moves: 1
  lost_max: 0
