"""Released names of `dataplane` and `birdctl`."""

_WIRE = "dataplane.rtnetlink.wire"
_UNUSED = "dataplane._compat.unused"

MODULES = {"dataplane.rtnetlink.query": "dataplane.rtnetlink.transport"}

NAMES = {
    "dataplane.conntrack.sync": {
        "GROUP": "dataplane.conntrack.control:GROUP",
        "LEAST_S": "dataplane.conntrack.legacy:LEAST_S",
        "PORT": "dataplane.conntrack.control:PORT",
    },
    "dataplane.kernel": {"Kernel": f"{_UNUSED}:Kernel"},
    "dataplane.neighbours": {"tell": f"{_UNUSED}:tell"},
    "dataplane.probe.icmp": {"SMALL_BYTES": f"{_UNUSED}:SMALL_BYTES"},
    "dataplane.rtnetlink.transport": {
        "Queries": "NetlinkSocket",
        **{name: f"{_WIRE}:{name}" for name in ("ACK", "CREATE", "DUMP", "EXCLUSIVE", "REPLACE")},
    },
}
