scenario: brain-lost-and-found
teaches: One etcd member fails, then all of etcd and every orchestrator; traffic continues and recovery is automatic.
steps:
  - fault: etcd-kill
    on: etcd-leader
  - pause_ms: 5000
  - heal: etcd-kill
    on: etcd-leader
  - settled: active
    with_standby: true
    within_s: 30
  - fault: orchestrators-stop
  - fault: etcd-stop
  - pause_ms: 8000
  - heal: etcd-stop
  - heal: orchestrators-stop
  - settled: active
    with_standby: true
    within_s: 60
expect:
  owner: active
  moves: 0
  lost_max: 0
