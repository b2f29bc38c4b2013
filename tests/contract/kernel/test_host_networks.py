"""Which of a real kernel's networks a prefix overlaps."""

from dataplane.host.networks import host_networks, overlapping
from tests.support.kernel.namespaces import ip, wire


def test_host_networks_exclude_default_routes_and_our_own_devices(namespace):
    wire(namespace, "lan", "tunnel")
    for command in (
        "link set tunnel alias bgplb:edge",
        "address add 10.77.0.1/31 dev tunnel",
        "address add 10.77.3.20/24 dev lan",
        "address add fd00:1::20/64 dev lan nodad",
        "route add default via 10.77.3.1",
        "route add 0.0.0.0/1 via 10.77.3.1",
        "route add blackhole 10.0.0.0/8",
        "route add 10.77.8.0/24 via 10.77.3.1 proto 77",
        "route add 10.77.9.0/24 via 10.77.3.1 table 52",
        "rule add lookup 52",
    ):
        ip("-n", namespace, *command.split())

    def found(prefix, **options):
        return [str(each) for each in overlapping(prefix, host_networks(namespace, **options))]

    assert found("10.77.0.0/16") == ["10.77.3.0/24 on lan", "the route to 10.77.9.0/24 via 10.77.3.1"]
    assert found("10.77.0.0/16", routes=False) == found("10.77.3.99") == ["10.77.3.0/24 on lan"]
    assert found("::/0") == ["fd00:1::/64 on lan"]
    assert found("10.78.0.0/24") == found("127.0.0.0/8") == []
