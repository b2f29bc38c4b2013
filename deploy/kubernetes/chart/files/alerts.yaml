# Alerts for Prometheus on the metrics of bgplb. docs/reference/alerts.md explains what to do about each.
#
# A scrape of the orchestrators is enough for every alert that pages. Name the jobs bgplb-orchestrator and, if you also
# scrape the agents, bgplb-edge and bgplb-node. Where an agent is scraped, its word replaces what the orchestrators relay.
# With several sites, give each site's targets a label bgplb_site with its name.
# severity: page needs action now, ticket can wait until morning, info needs none.
groups:
  - name: bgplb
    rules:
      - alert: BgplbOutage
        # The edge's own metrics need no etcd. What the orchestrators relay needs no leader, and counts only while no
        # other alert pages for the pool. A single sample may have caught a failover, and `for` may be shorter than a scrape.
        expr: >-
          (
            bgplb_edge_pool_owner == 1 and on (bgplb_site, instance, gateway) (bgplb_probe{word="failing"} == 1)
            unless on (bgplb_site, instance, pool) (bgplb_edge_pool_reachable == 1)
          ) or (
            max by (bgplb_site, pool, gateway) (
              bgplb_pool_unreachable unless count_over_time(bgplb_pool_unreachable[3m]) == 1
            ) == 1
            unless on (bgplb_site, pool) (bgplb_edge_pool_owner or bgplb_pool_unserved)
          )
        for: 2s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.pool }} has no service: its traffic goes to {{ $labels.gateway }}, which does not answer"
      - alert: BgplbPoolUnserved
        # BgplbStranded pages for that state, and without a delay. A single sample of the others may have caught a move.
        expr: >-
          max by (bgplb_site, pool, type) (
            bgplb_pool_unserved{type!="Stranded"}
            unless count_over_time(bgplb_pool_unserved{type=~"Pending|FailureDetected|Withdrawn"}[3m]) == 1
          ) == 1
          unless on (bgplb_site, pool, type) (
            bgplb_pool_unserved{type=~"ServiceDown|NoLocalEndpoints"} and on (bgplb_site, pool) bgplb_pool_off
          )
        for: 5s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.pool }} is not served: {{ $labels.type }}"
      - alert: BgplbPoolUnconfirmed
        expr: max by (bgplb_site, pool) (bgplb_pool_served) == 0 unless on (bgplb_site, pool) bgplb_pool_unserved
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "No live report shows that {{ $labels.pool }} is served"
      - alert: BgplbNoEdge
        # etcd and the orchestrators may have died with the edge, so it fires when nothing shows a live one. The past day
        # stands in for pods that are no longer scraped. Without the edges' job, it yields to a page that names the cause.
        expr: >-
          max by (bgplb_site) (
            up{job="bgplb-edge"} or bgplb_edges_heard
            or up{job="bgplb-orchestrator"} == 0 or 0 * max_over_time(bgplb_edges_heard[1d])
          ) == 0
          unless on (bgplb_site) (
            (bgplb_pool_unserved{type="EdgeDown"} or bgplb_store_refused == 1 or bgplb_agent_refuses_store)
            unless on (bgplb_site) up{job="bgplb-edge"}
          )
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "No edge agent is heard: the edges are down, or an outage would go unnoticed"
      - alert: BgplbGatewayDown
        expr: >-
          max by (bgplb_site, gateway) (bgplb_gateway_health{health=~"dead|unfit|suspect"}) == 1
          unless on (bgplb_site, gateway) (bgplb_gateway_drained == 1)
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Gateway {{ $labels.gateway }} or its agent is down"
      - alert: BgplbServiceDown
        expr: >-
          max by (bgplb_site, pool, service, reason) (bgplb_service_down) == 1
          unless on (bgplb_site, pool) bgplb_pool_unserved
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "The Service {{ $labels.service }} in {{ $labels.pool }} is down: {{ $labels.reason }}"
      - alert: BgplbServerFailed
        # Each orchestrator judges the servers by itself, so this needs no etcd.
        expr: >-
          max by (bgplb_site, server, state) (bgplb_server_state{state=~"Down|Faulty"}) == 1
          unless on (bgplb_site, server) (bgplb_server_drained == 1)
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: "Server {{ $labels.server }} is {{ $labels.state }}: its clients must use another"
      - alert: BgplbServerPortClosed
        expr: max by (bgplb_site, server) (bgplb_server_closed_ports) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "An exposed port does not answer at the address of {{ $labels.server }}"
      - alert: BgplbServiceDegraded
        expr: max by (bgplb_site, pool) (bgplb_pool_condition{type="ServiceDegraded"}) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The health check of {{ $labels.pool }} is unstable, or a standby has lost the service"
      - alert: BgplbBackupBackend
        expr: max by (bgplb_site, pool, type) (bgplb_pool_condition{type=~"OnBackupBackend|BackupBackendDown"}) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.pool }} has only one working backend: {{ $labels.type }}"
      - alert: BgplbStranded
        expr: max by (bgplb_site, pool) (bgplb_pool_state{state="Stranded"}) == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.pool }} has no service: no gateway is available"
      - alert: BgplbStoreRefused
        # The orchestrators speak for the agents of a job that is not scraped, unless another daemon pages already.
        expr: >-
          bgplb_store_refused == 1 or (
            max by (bgplb_site, instance, job) (label_replace(
              label_replace(bgplb_agent_refuses_store, "instance", "$1", "agent", "(.+)"), "job", "bgplb-$1", "role", "(.+)"
            ))
            unless on (bgplb_site, job) bgplb_store_refused unless on (bgplb_site) (bgplb_store_refused == 1)
          )
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} refuses this etcd: it was replaced, emptied or restored"
      - alert: BgplbNoLeader
        expr: >-
          sum by (bgplb_site) (bgplb_leader or 0 * up{job="bgplb-orchestrator"}) < 1
          or absent(bgplb_leader or up{job="bgplb-orchestrator"})
        for: 15s
        labels: {severity: ticket}
        annotations:
          summary: "No leader: edges can fail over only by their armed plans"
      - alert: BgplbNoStandby
        expr: max by (bgplb_site, pool) (bgplb_pool_condition{type="NoStandby"}) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.pool }} has lost its standby: the next failure is an outage"
      - alert: BgplbNoPlan
        # An edge reports the shards of an active-active pool as POOL, POOL.1 and so on.
        expr: >-
          min without (shard) (label_replace(
            label_replace(bgplb_edge_pool_plan_armed, "shard", "$1", "pool", ".+[.](.+)"), "pool", "$1", "pool", "(.+)[.].+"
          )) == 0
          and on (bgplb_site, pool) max by (bgplb_site, pool) (bgplb_pool_state{state="ActiveHealthy"}) == 1
          unless on (bgplb_site, pool) (bgplb_pool_condition{type=~"ManualFailover|SingleGateway"} == 1)
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has no failover plan armed for {{ $labels.pool }}"
      - alert: BgplbHeldForLong
        expr: max by (bgplb_site, pool) (bgplb_pool_state{state="Held"}) == 1
        for: 4h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.pool }} has been held for more than four hours: it does not fail over"
      - alert: BgplbMovesTooOften
        expr: max by (bgplb_site, pool) (bgplb_pool_condition{type="Damped"}) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.pool }} moved several times within a minute: further moves are damped"
      - alert: BgplbDaemonSilent
        expr: up{job=~"bgplb-.+"} == 0
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} does not answer"
      - alert: BgplbStoreSilent
        expr: bgplb_store_silent_seconds > 10
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has not reached etcd for {{ $value | humanizeDuration }}"
      - alert: BgplbProblems
        expr: bgplb_problems > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has a problem; its log and 'bgplb status' show it"
      - alert: BgplbCertificateEnds
        expr: bgplb_certificate_expires_timestamp_seconds - time() < 30 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires within 30 days: after that the daemon can't log in to etcd"
      - alert: BgplbGatewayNotReady
        expr: bgplb_gateway_ready == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} can't take over any pool"
      - alert: BgplbLargePacketsLost
        expr: >-
          bgplb_probe_full_size{word="failing"} == 1
          and on (bgplb_site, instance, gateway) (bgplb_probe{word="passing"} == 1)
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: "Large packets from {{ $labels.instance }} to {{ $labels.gateway }} are lost, small ones arrive"
      - alert: BgplbTunnelLossy
        expr: bgplb_probe_loss_ratio > 0.03 unless on (bgplb_site, instance, gateway) (bgplb_path_congested == 1)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The tunnel from {{ $labels.instance }} to {{ $labels.gateway }} loses packets"
      - alert: BgplbEdgeDropsReplies
        # Not inbound drops: any scanner causes those.
        expr: >-
          sum by (bgplb_site, pool) (rate(bgplb_edge_pool_dropped_packets_total{direction="out"}[5m]))
          > 1 + 0.05 * sum by (bgplb_site, pool) (rate(bgplb_edge_pool_packets_total{direction="out"}[5m]))
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "An edge drops packets that {{ $labels.pool }} sends"
      - alert: BgplbTrafficUnknown
        expr: bgplb_traffic_counters_failing == 1
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} cannot count the pools' traffic"
      - alert: BgplbFlowsUnprotected
        expr: max by (bgplb_site, pool) (bgplb_pool_condition{type="FlowsUnprotected"}) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "A failover of {{ $labels.pool }} would break its connections"
      - alert: BgplbSyncPeerBehind
        # Needs neither an orchestrator nor etcd.
        expr: max without (state) (bgplb_conntrack_peer_state{state!="ok"}) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Conntrack sync between {{ $labels.instance }} and {{ $labels.peer }} is down or lagging"
      - alert: BgplbPortsRunOut
        expr: bgplb_egress_ports_used > 0.8 * 64512
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "An egress address is running out of SNAT ports on {{ $labels.instance }}"
      - alert: BgplbFailedOver
        expr: increase(bgplb_plans_executed_total[2m]) > 0
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} moved pools away from a dead gateway"
