"""When a tunnel's traffic excuses missing probe replies."""

import socket

import pytest

from dataplane.host.traffic import Counters, Traffic
from dataplane.probe.prober import MAX_SILENCE_S, QUIET_S, Congestion
from dataplane.probe.window import ProbeWindow

INTERVAL, LAST_REPLY = 0.05, 5.0


def excused_for(packets_per_s, size, until, queued=False, session_falls=99.0):
    """For how long after the last reply the silence is excused, if packets keep arriving `until` then."""
    window = ProbeWindow(INTERVAL)
    if queued:
        window.delay.queued_at_s = LAST_REPLY
    congestion = Congestion(INTERVAL, window)
    for tick in range(2000):
        now = tick * 0.005
        packets = int(min(now, until) * packets_per_s)
        counters = Traffic(packets * size, packets, 0, 0)
        if tick % 10 == 0:
            congestion.sample(counters, now)
        fell = session_falls if now >= session_falls else None
        if now > LAST_REPLY + 2 * INTERVAL and not congestion.shows_liveness(counters, LAST_REPLY, now, fell):
            return now - LAST_REPLY
    return float("inf")


def test_power_cut_of_a_busy_gateway_is_detected_without_extra_delay():
    assert excused_for(100_000, 1280, until=LAST_REPLY + 0.04) < 2 * INTERVAL + 0.011


def test_bfd_traffic_alone_does_not_delay_probe_failure_detection():
    assert excused_for(20, 52, until=99) < 2 * INTERVAL + 0.011


@pytest.mark.parametrize(("rate", "size", "queued"), [(100, 1280, False), (400, 52, False), (5, 52, True)])
def test_tunnel_traffic_delays_probe_failure_detection_for_a_bounded_time(rate, size, queued):
    assert excused_for(rate, size, 99, queued) == pytest.approx(MAX_SILENCE_S, abs=0.011)


def test_a_congested_tunnel_is_dead_once_nothing_arrives():
    assert excused_for(1000, 1280, LAST_REPLY, queued=True) == pytest.approx(QUIET_S, abs=0.011)


@pytest.mark.parametrize(("falls_after", "dead_after"), [(0.11, 0.11), (0.15, 0.15), (0.02, QUIET_S), (-1.0, QUIET_S)])
def test_congestion_does_not_delay_failover_when_bfd_times_out_on_a_silent_tunnel(falls_after, dead_after):
    """A session that the gateway closed with its last packet, or that was down before, proves nothing."""
    excused = excused_for(800, 1280, LAST_REPLY, queued=True, session_falls=LAST_REPLY + falls_after)
    assert excused == pytest.approx(dead_after, abs=0.011)


@pytest.mark.parametrize(("ends_after", "dead_after"), [(0.0, 0.15), (0.002, 0.195), (0.049, 0.195)])
def test_congested_tunnel_with_its_bgp_session_down_is_dead_once_traffic_stops(ends_after, dead_after):
    arguments = 5000, 1280, LAST_REPLY + ends_after
    assert excused_for(*arguments, queued=True, session_falls=1.0) == pytest.approx(dead_after, abs=0.011)
    assert excused_for(*arguments, queued=True) >= QUIET_S - 0.011, "a session that is up decides by itself"


@pytest.mark.parametrize(("rate_after", "congested"), [(5_000_000, True), (500_000, False)])
def test_probe_loss_counts_as_congestion_only_near_the_tunnels_peak_rate(rate_after, congested):
    window, received = ProbeWindow(INTERVAL), 0
    congestion = Congestion(INTERVAL, window)
    for number in range(400):
        now = number * INTERVAL
        received += int((5_000_000 if number < 100 else rate_after) * INTERVAL)
        congestion.sample(Traffic(received, received // 1280, 0, 0), now)
        window.record_sent(number, now)
        if number < 100 or number % 5:
            window.record_reply(number, now + 0.001)
    assert window.evaluate(now).lossy
    assert congestion.is_congested(now) == congested


def test_interface_counters_come_from_the_kernel():
    counters = Counters("lo")
    before = counters.read()
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.sendto(bytes(5000), sock.getsockname())
    after = counters.read()
    counters.close()
    assert after.received_bytes - before.received_bytes > max(5000, after.received_packets - before.received_packets)
    assert after.sent_packets > before.sent_packets
    assert Counters("no-such-device").read() is None


def test_the_error_for_a_deleted_interface_is_not_read_as_its_counters(monkeypatch):
    monkeypatch.setattr(socket, "if_nametoindex", lambda _name: 2**30)
    assert Counters("lo").read() is None
