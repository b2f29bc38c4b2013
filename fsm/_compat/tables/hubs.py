"""Names that moved out of the leader's loop and the agents' controllers."""

NAMES: dict[str, dict[str, str]] = {
    "orchestrator.agents.controller": {
        "Duty.cluster_report": "orchestrator._compat.agents:cluster_report",
        "Duty.sync_report": "orchestrator._compat.agents:sync_report",
    },
    "orchestrator.agents.edge.controller": {
        "ACTING_PER_POOL_S": "orchestrator.agents.edge.failover:REPORT_DELAY_PER_POOL_S",
        "ACTING_S": "orchestrator.agents.edge.failover:REPORT_DELAY_S",
        "LOG_PAUSE_S": "orchestrator.agents.edge.reporting:LOG_PAUSE_S",
        "PoolSteering.mapped": "reporter.mapped",
        "PoolSteering.pools_changed": "reporter.pools_changed",
    },
    "orchestrator.agents.edge.failover": {
        "Failovers": "orchestrator._compat.edge:Failovers",
        "Hooks": "orchestrator._compat.edge:Hooks",
    },
    "orchestrator.agents.node.conntrack_sync": {
        name: f"orchestrator.agents.node.session_addresses:{name}"
        for name in ("HOLDING", "LEND_EVERY_S", "LENT_S", "TELL_AFTER_S", "TELLING")
    },
    "orchestrator.leader.loop": {
        "DECODED_AT_MOST": "orchestrator.leader.pacing:DECODED_AT_MOST",
        "LeaderLoop.turns": "pacer.progress",
        "Log": "orchestrator._compat.leader:Log",
        "PERIODIC": "orchestrator._compat.leader:PERIODIC",
        "POOLS_A_PERIOD": "orchestrator.leader.pacing:POOLS_PER_PERIOD",
        "REFUSED_IN_A_ROW": "orchestrator.leader.committer:REFUSED_IN_A_ROW",
        "RETRY_S": "orchestrator.leader.pacing:RETRY_S",
        "SETTLED_AT_ONCE": "orchestrator.leader.committer:POOLS_PER_COMMIT",
        "SETTLED_IN_A_ROW": "POOLS_PER_YIELD",
        "SLOW_PAUSE": "orchestrator.leader.pacing:SLOW_PAUSE",
        "SLOW_S": "orchestrator.leader.pacing:SLOW_S",
        "TAKEN_IN_AT_ONCE": "orchestrator.leader.pacing:DECODED_PER_YIELD",
        "TICK_S": "orchestrator.leader.pacing:TICK_S",
    },
    "orchestrator.store.cache": {
        name: f"orchestrator._compat.leader:{name}" for name in ("ASKED", "BASES", "EVERY", "LOOK")
    },
}
