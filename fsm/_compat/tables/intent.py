"""Released names of the manifests' field types."""

_RETIRED = "orchestrator._compat.intent"

NAMES = {
    "orchestrator.intent.fields": {name: f"{_RETIRED}:{name}" for name in ("AddressOrPrefix", "PART_RULE")},
    "orchestrator.intent.pools": {
        "PoolPrefix": f"{_RETIRED}:PoolPrefix",
        "PREFIX_RULE": "orchestrator.intent.addresses:PREFIX_RULE",
    },
}
