scenario: cluster-lan-lost-on-the-active
teaches: The owner loses the cluster LAN while its tunnel stays up; the standby still has it, so the leader moves the pool.
steps:
  - fault: cluster-link-cut
    on: active
  - settled: standby
  - heal: cluster-link-cut
    on: active
  - settled: standby
    with_standby: true
expect:
  owner: standby
  moves: 1
  outage_per_detection_max: 2
