# For each alert: series with which it fires `at` that moment, and others with which it does not. As promtool has them.
BgplbOutage:
  at: 1m
  fires:
    'bgplb_edge_pool_owner{instance="edge-1",pool="web",gateway="gw-a"}': '1x10'
    'bgplb_probe{instance="edge-1",gateway="gw-a",word="failing"}': '1x10'
  quiet:
    'bgplb_edge_pool_owner{instance="edge-1",pool="web",gateway="gw-a"}': '1x10'
    'bgplb_probe{instance="edge-1",gateway="gw-b",word="failing"}': '1x10'
BgplbStranded:
  at: 1m
  fires:
    'bgplb_pool_state{pool="web",state="Stranded"}': '1x10'
  quiet:
    'bgplb_pool_state{pool="web",state="Stranded"}': '0x10'
BgplbStoreRefused:
  at: 1m
  fires:
    'bgplb_store_refused{instance="edge-1"}': '1x10'
  quiet:
    'bgplb_store_refused{instance="edge-1"}': '0x10'
BgplbNoLeader:
  at: 2m
  fires:
    'bgplb_leader{instance="orch-1"}': '0x10'
    'bgplb_leader{instance="orch-2"}': '0x10'
  quiet:
    'bgplb_leader{instance="orch-1"}': '0x10'
    'bgplb_leader{instance="orch-2"}': '1x10'
BgplbNoStandby:
  at: 3m
  fires:
    'bgplb_pool_condition{pool="web",type="NoStandby"}': '1x10'
  quiet:
    'bgplb_pool_condition{pool="web",type="Suspect"}': '1x10'
BgplbNoPlan:
  at: 3m
  fires:
    'bgplb_edge_pool_plan_armed{instance="edge-1",pool="web"}': '1x10'
    'bgplb_edge_pool_plan_armed{instance="edge-1",pool="web.1"}': '0x10'
    'bgplb_pool_state{pool="web",state="ActiveHealthy"}': '1x10'
  quiet:
    'bgplb_edge_pool_plan_armed{instance="edge-1",pool="web"}': '0x10'
    'bgplb_pool_state{pool="web",state="ActiveHealthy"}': '1x10'
    'bgplb_pool_condition{pool="web",type="ManualFailover"}': '1x10'
    'bgplb_edge_pool_plan_armed{instance="edge-1",pool="mail"}': '0x10'
    'bgplb_pool_state{pool="mail",state="ActiveHealthy"}': '1x10'
    'bgplb_pool_condition{pool="mail",type="SingleGateway"}': '1x10'
BgplbHeldForLong:
  at: 250m
  fires:
    'bgplb_pool_state{pool="web",state="Held"}': '1x300'
  quiet:
    'bgplb_pool_state{pool="web",state="Held"}': '1x60 0x240'
BgplbMovesTooOften:
  at: 3m
  fires:
    'bgplb_pool_condition{pool="web",type="Damped"}': '1x10'
  quiet:
    'bgplb_pool_condition{pool="web",type="Damped"}': '0x10'
BgplbDaemonSilent:
  at: 3m
  fires:
    'up{instance="edge-1",job="bgplb-edge"}': '0x10'
  quiet:
    'up{instance="edge-1",job="other"}': '0x10'
BgplbStoreSilent:
  at: 3m
  fires:
    'bgplb_store_silent_seconds{instance="edge-1"}': '60+60x10'
  quiet:
    'bgplb_store_silent_seconds{instance="edge-1"}': '0.2x10'
BgplbProblems:
  at: 7m
  fires:
    'bgplb_problems{instance="edge-1"}': '2x10'
  quiet:
    'bgplb_problems{instance="edge-1"}': '0x10'
BgplbGatewayNotReady:
  at: 7m
  fires:
    'bgplb_gateway_ready{instance="gw-a"}': '0x10'
  quiet:
    'bgplb_gateway_ready{instance="gw-a"}': '1x10'
BgplbLargePacketsLost:
  at: 2m
  fires:
    'bgplb_probe_full_size{instance="edge-1",gateway="gw-a",word="failing"}': '1x10'
    'bgplb_probe{instance="edge-1",gateway="gw-a",word="passing"}': '1x10'
  quiet:
    'bgplb_probe_full_size{instance="edge-1",gateway="gw-a",word="failing"}': '1x10'
    'bgplb_probe{instance="edge-1",gateway="gw-a",word="passing"}': '0x10'
BgplbFlowsUnprotected:
  at: 3m
  fires:
    'bgplb_pool_condition{pool="web",type="FlowsUnprotected"}': '1x10'
  quiet:
    'bgplb_pool_condition{pool="web",type="Suspect"}': '1x10'
BgplbSyncPeerBehind:
  at: 7m
  fires:
    'bgplb_conntrack_peer_encrypted{instance="gw-a",peer="gw-b"}': '1x10'
    'bgplb_conntrack_peer_state{instance="gw-a",peer="gw-b",state="lagging"}': '1x3 stale'
    'bgplb_conntrack_peer_state{instance="gw-a",peer="gw-b",state="silent"}': '_x4 1x6'
  quiet:
    'bgplb_conntrack_peer_state{instance="gw-a",peer="gw-b",state="ok"}': '1x10'
BgplbPortsRunOut:
  at: 3m
  fires:
    'bgplb_egress_ports_used{instance="gw-a"}': '60000x10'
  quiet:
    'bgplb_egress_ports_used{instance="gw-a"}': '40000x10'
BgplbFailedOver:
  at: 3m
  fires:
    'bgplb_plans_executed_total{instance="edge-1"}': '0 0 1x8'
  quiet:
    'bgplb_plans_executed_total{instance="edge-1"}': '5x10'
BgplbCertificateEnds:
  at: 90m
  fires:
    'bgplb_certificate_expires_timestamp_seconds{instance="edge-1",file="/etc/bgplb/etcd.pem"}': '2000000x100'
  quiet:
    'bgplb_certificate_expires_timestamp_seconds{instance="edge-1",file="/etc/bgplb/etcd.pem"}': '8000000x100'
BgplbPoolUnserved:
  at: 1m
  fires:
    'bgplb_pool_unserved{pool="web",type="OwnerUnfit"}': '1x10'
  quiet:
    'bgplb_pool_unserved{pool="web",type="Stranded"}': '1x10'
    'bgplb_pool_unserved{pool="game",type="ServiceDown"}': '1x10'
    'bgplb_pool_off{pool="game"}': '1x10'
BgplbPoolUnconfirmed:
  at: 2m
  fires:
    'bgplb_pool_served{pool="web"}': '0x10'
  quiet:
    'bgplb_pool_served{pool="web",instance="orch-1"}': '0x10'
    'bgplb_pool_served{pool="web",instance="orch-2"}': '1x10'
    'bgplb_pool_served{pool="mail"}': '0x10'
    'bgplb_pool_unserved{pool="mail",type="Stranded"}': '1x10'
BgplbNoEdge:
  at: 2m
  fires:
    'up{job="bgplb-edge",instance="edge-1"}': '0x10'
  quiet:
    'up{job="bgplb-edge",instance="edge-1"}': '0x10'
    'up{job="bgplb-edge",instance="edge-2"}': '1x10'
BgplbGatewayDown:
  at: 3m
  fires:
    'bgplb_gateway_health{gateway="gw-a",health="dead"}': '_ 1x9'
    'bgplb_gateway_health{gateway="gw-a",health="suspect"}': '1 stale'
  quiet:
    'bgplb_gateway_health{gateway="gw-a",health="dead"}': '1x10'
    'bgplb_gateway_drained{gateway="gw-a"}': '1x10'
    'bgplb_gateway_health{gateway="gw-b",health="healthy"}': '1x10'
BgplbServiceDown:
  at: 3m
  fires:
    'bgplb_service_down{pool="web",service="default/shop",reason="NoEndpoints"}': '1x10'
  quiet:
    'bgplb_service_down{pool="web",service="default/shop",reason="NoEndpoints"}': '1x10'
    'bgplb_pool_unserved{pool="web",type="NoLocalEndpoints"}': '1x10'
BgplbServerFailed:
  at: 2m
  fires:
    'bgplb_server_state{server="a",state="Faulty"}': '1x10'
    'bgplb_server_drained{server="a"}': '0x10'
  quiet:
    'bgplb_server_state{server="a",state="Down"}': '1x10'
    'bgplb_server_drained{server="a"}': '1x10'
    'bgplb_server_state{server="b",state="Proving"}': '1x10'
BgplbServerPortClosed:
  at: 3m
  fires:
    'bgplb_server_closed_ports{server="a"}': '1x10'
  quiet:
    'bgplb_server_closed_ports{server="a"}': '0x10'
BgplbBackupBackend:
  at: 3m
  fires:
    'bgplb_pool_condition{pool="web",type="OnBackupBackend"}': '1x10'
  quiet:
    'bgplb_pool_condition{pool="web",type="BackupBackendAbsent"}': '1x10'
BgplbServiceDegraded:
  at: 7m
  fires:
    'bgplb_pool_condition{pool="web",type="ServiceDegraded"}': '1x10'
  quiet:
    'bgplb_pool_condition{pool="web",type="Suspect"}': '1x10'
BgplbTunnelLossy:
  at: 12m
  fires:
    'bgplb_probe_loss_ratio{instance="edge-1",gateway="gw-a"}': '0.05x20'
    'bgplb_path_congested{instance="edge-1",gateway="gw-a"}': '0x20'
  quiet:
    'bgplb_probe_loss_ratio{instance="edge-1",gateway="gw-a"}': '0.05x20'
    'bgplb_path_congested{instance="edge-1",gateway="gw-a"}': '1x20'
    'bgplb_probe_loss_ratio{instance="edge-1",gateway="gw-b"}': '0.01x20'
BgplbEdgeDropsReplies:
  at: 18m
  fires:
    'bgplb_edge_pool_dropped_packets_total{pool="web",family="ipv4",direction="out"}': '0+600x20'
    'bgplb_edge_pool_packets_total{pool="web",family="ipv4",direction="out"}': '0+6000x20'
  quiet:
    'bgplb_edge_pool_dropped_packets_total{pool="web",family="ipv4",direction="in"}': '0+6000x20'
    'bgplb_edge_pool_dropped_packets_total{pool="web",family="ipv4",direction="out"}': '0+120x20'
    'bgplb_edge_pool_packets_total{pool="web",family="ipv4",direction="out"}': '0+6000x20'
BgplbTrafficUnknown:
  at: 12m
  fires:
    'bgplb_traffic_counters_failing{instance="edge-1"}': '1x20'
  quiet:
    'bgplb_traffic_counters_failing{instance="edge-1"}': '1x2 0x18'
