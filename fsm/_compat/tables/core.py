"""Released names of `fsm` and the Kubernetes status writers."""

_ADAPTERS = "orchestrator._compat.fsm"

NAMES = {
    module: {name: f"{_ADAPTERS}:{name}" for name in names}
    for module, names in {
        "fsm.availability": ("outage",),
        "fsm.edge_numbers": ("WITH_PAST",),
        "fsm.evaluate": ("WITH_PAST",),
        "fsm.local_traffic": ("FOLLOWS_ENDPOINTS",),
        "fsm.policy.table": ("failover_state", "following"),
        "fsm.segments": ("function_of", "number_of"),
        "orchestrator.kube.status": ("SERVED",),
    }.items()
}
NAMES["fsm.evaluate"] |= {"PLANS": "fsm.choice:PLANS", "incarnation_of": "fsm.edge_numbers:incarnation_of"}
