scenario: failover-behind-firewalls
teaches: The documented ports are enough for health checks, a failover, a reboot and a planned move.
network:
  firewalls: true
health_check: true
steps:
  - fault: power-cut
    on: active
  - settled: standby
  - heal: power-cut
    on: active
  - settled: standby
    with_standby: true
    within_s: 40
  - move: active
  - settled: active
expect:
  owner: active
  moves: 2
  outage_per_floor_max: 1.3
