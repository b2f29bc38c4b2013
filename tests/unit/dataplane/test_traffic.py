"""Interface traffic counters, read in the test's namespace."""

from dataplane.host.traffic import traffic


def test_traffic_counts_only_requested_existing_interfaces() -> None:
    found = traffic(["lo", "no-such-one"])
    assert found.keys() == {"lo"}
    assert found["lo"].received_packets == found["lo"].sent_packets
    assert traffic([]) == {}
