"""Counts of interfaces, read where a test's own namespace has them."""

from dataplane.host.traffic import traffic


def test_traffic_counts_only_requested_existing_interfaces() -> None:
    found = traffic(["lo", "no-such-one"])
    assert found.keys() == {"lo"}
    assert found["lo"].received_packets == found["lo"].sent_packets
    assert traffic([]) == {}
