scenario: edge-reboots-without-the-store
teaches: The edge reboots while etcd is down; it restores pool ownership from disk, and the gateways reconnect.
steps:
  - fault: etcd-stop
  - fault: edge-reboot
    on: edge-1
  - pause_ms: 10000
  - heal: etcd-stop
  - settled: active
    with_standby: true
    within_s: 60
expect:
  owner: active
  moves: 0
  outage_s_max: 5
