scenario: old-owner-returns-without-the-store
teaches: The old owner boots with stale state on disk while etcd is down, and does not reclaim the pool.
steps:
  - fault: power-cut
    on: active
  - settled: standby
  - fault: etcd-stop
  - heal: power-cut
    on: active
  - pause_ms: 8000
  - heal: etcd-stop
  - settled: standby
    with_standby: true
    within_s: 60
expect:
  owner: standby
  moves: 1
  outage_per_floor_max: 1.3
