"""Released names of `dataplane` and `birdctl`."""

_WIRE = "dataplane.rtnetlink.wire"

MODULES = {"dataplane.rtnetlink.query": "dataplane.rtnetlink.transport"}

NAMES = {
    "dataplane.rtnetlink.transport": {
        "Queries": "NetlinkSocket",
        **{name: f"{_WIRE}:{name}" for name in ("ACK", "CREATE", "DUMP", "EXCLUSIVE", "REPLACE")},
    },
}
