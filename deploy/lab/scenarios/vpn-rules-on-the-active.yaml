scenario: vpn-rules-on-the-active
teaches: A VPN captures the owner's replies to clients but not its probes; the pool moves, or status names the owner.
steps:
  - fault: vpn-rules
    on: active
  - pause_ms: 12000
  - heal: vpn-rules
    on: active
  - settled: any
    with_standby: true
    within_s: 40
expect:
  moves_max: 1
  outage_s_min: 0.01
