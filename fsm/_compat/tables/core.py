"""Released names of `fsm` and the Kubernetes status writers."""

_ADAPTERS = "orchestrator._compat.fsm"

NAMES = {
    module: {name: f"{_ADAPTERS}:{name}" for name in names}
    for module, names in {
        "fsm.availability": ("outage",),
        "fsm.local_traffic": ("FOLLOWS_ENDPOINTS",),
        "fsm.policy.table": ("failover_state", "following"),
        "fsm.segments": ("function_of", "number_of"),
        "orchestrator.kube.status": ("SERVED",),
    }.items()
}
