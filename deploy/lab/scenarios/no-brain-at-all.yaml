scenario: no-brain-at-all
teaches: The owner loses power while etcd and all orchestrators are down; the edge fails over, and the move is recorded later.
steps:
  - fault: orchestrators-stop
  - fault: etcd-stop
  - pause_ms: 5000
  - fault: power-cut
    on: active
  - pause_ms: 3000
  - heal: etcd-stop
  - heal: orchestrators-stop
  - settled: standby
    within_s: 60
expect:
  owner: standby
  moves: 1
  executed: 1
  outage_per_floor_max: 1.3
