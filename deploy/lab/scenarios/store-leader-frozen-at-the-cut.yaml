scenario: store-leader-frozen-at-the-cut
teaches: The owner loses power while a frozen etcd leader stalls writes; the edge fails over without waiting for them.
steps:
  - fault: etcd-freeze
    on: etcd-leader
  - fault: power-cut
    on: active
  - pause_ms: 1000
  - heal: etcd-freeze
    on: etcd-leader
  - settled: standby
    within_s: 40
expect:
  owner: standby
  moves: 1
  outage_per_floor_max: 1.3
