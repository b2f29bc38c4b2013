"""For each current module, the named tuples that have gained fields, with the shorter lengths that releases had."""

LENGTHS = {
    "dataplane.probe.service": {"CheckResult": (2,)},
    "orchestrator.site.host_bundle": {"File": (4,)},
    "orchestrator.status.incidents": {"Reason": (6,)},
}
