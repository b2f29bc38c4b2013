"""The translation log without a kernel: what is recorded, what a lookup makes of it, and what a bad disk does."""

import errno
import gzip
import os
import threading
from dataclasses import replace
from ipaddress import ip_address

import pytest

from dataplane.conntrack.wire import TCP, UDP
from dataplane.sync import log_files as files
from dataplane.sync import log_lookup as search
from dataplane.sync import log_recorder as recording
from dataplane.sync.control import PeerStatus
from tests.support.kernel.connections import connection
from tests.support.kernel.logging_gateway import EPOCH_MS, INNER, PORT, PROBE, PUBLIC, A, B, Gateway


@pytest.fixture
def make_gateway(tmp_path):
    made = []

    def make(**options):
        made.append(Gateway(tmp_path / files.FOLDER, **options))
        made[-1].run(9)
        return made[-1]

    yield make
    for each in made:
        each.recorder.close()


@pytest.fixture
def gateway(make_gateway):
    """At second 10."""
    return make_gateway()


def test_reused_inner_address_and_port_name_the_tenant_of_their_time(gateway):
    for holder in (A, B):
        gateway.configure(holder)
        gateway.recorder.seen([connection()])
        gateway.run(10)
        gateway.recorder.ended([connection()])
        gateway.configure(None)
        gateway.run(10)
    assert [gateway.holders(at_s) for at_s in (9, 15, 25, 35, 45)] == [[], [(A,)], [], [(B,)], []]
    assert gateway.holders(15, 35) == [(A,), (B,)]
    assert gateway.gaps(5, 45) == []


@pytest.mark.parametrize(
    ("before", "delay_s", "holders"), [(None, 3, (B,)), (None, 40, ()), (A, 1, (A, B)), (A, 3, (A,))]
)
def test_flow_that_precedes_the_news_of_its_tenant(gateway, before, delay_s, holders):
    gateway.configure(before)
    gateway.run(5)
    gateway.recorder.passed([connection()])
    gateway.run(delay_s)
    gateway.configure(B)
    gateway.run(1)
    assert gateway.holders(15) == [holders]


def test_holder_from_before_a_restart_is_not_blamed(make_gateway):
    make_gateway()
    gateway = make_gateway(start_s=12, holder=B)
    gateway.recorder.passed([connection()])
    gateway.run(1)
    assert gateway.holders(22) == [(B,)]


def test_one_port_towards_two_destinations_has_two_candidates(gateway):
    elsewhere = ip_address("198.51.100.11")
    other = connection("10.0.0.3", protocol=TCP)._replace(target=elsewhere.packed, answering=elsewhere.packed)
    gateway.recorder.seen([connection(), other, connection(port=2000)])
    gateway.run(5)
    assert gateway.holders(11) == [(A,), ()]
    assert gateway.holders(11, destination=elsewhere) == [()]
    assert gateway.holders(11, protocols=frozenset({UDP})) == [(A,)]
    assert len(gateway.holders(11, port=None)) == 3


def test_only_translations_of_tenants_are_recorded(gateway):
    untranslated = connection()._replace(answered=ip_address(INNER).packed)
    gateway.recorder.seen([untranslated, connection("10.0.1.2"), connection(PROBE)])
    assert gateway.recorder.ended([untranslated, connection("10.0.1.2"), connection(port=1)]) == [connection(port=1)]
    gateway.run(1)
    assert gzip.decompress(files.log_files(gateway.folder)[0].path.read_bytes()).count(b'["flow"') == 1


def test_spot_checks_are_not_recorded(gateway):
    gateway.recorder.configure(gateway.config, replace(gateway.log, edges=("10.255.0.1",)))
    to_edge = connection(port=1)._replace(target=ip_address("10.255.0.1").packed)
    assert gateway.recorder.passed([to_edge, connection()]) == [connection()]


def test_translation_ends_without_an_event_if_replaced_or_not_scanned(gateway):
    gateway.recorder.seen([connection(), connection(port=1), connection(port=2)])
    gateway.run(5)
    gateway.recorder.seen([connection("10.0.0.3")])
    gateway.scan(connection("10.0.0.3"), connection(port=2))
    gateway.run(10)
    open_flows = [(each.translation.inner, each.translation.port) for each in gateway.ask(18, port=None).matches]
    assert open_flows == [(INNER, 2), ("10.0.0.3", PORT)]


def test_flood_stays_within_the_size_and_leaves_long_flows_answerable(make_gateway):
    gateway = make_gateway(max_bytes=32_000)
    gateway.recorder.seen([connection()])
    gateway.recorder.passed([connection(port=1)])
    for _ in range(90):
        gateway.flood(1)
        assert sum(file.stat().st_size for file in gateway.folder.iterdir()) <= 32_000
    assert gateway.status.log_evicted > 0
    assert gateway.status.log_oldest_ms > EPOCH_MS + 60_000
    assert gateway.holders(11) == gateway.holders(99) == [(A,)]
    assert (gateway.holders(10, port=1), gateway.gaps(9, 11)) == ([], [(9, 11, search.TOO_OLD)])
    assert gateway.gaps(95, 99) == []


def test_size_below_the_open_connections_is_reported_and_deletes_nothing(make_gateway):
    gateway = make_gateway(max_bytes=4000)
    gateway.recorder.seen(connection(port=port) for port in range(3000))
    gateway.run(30)
    assert "log_size_mb is too small" in gateway.status.log_error
    assert (gateway.gaps(5), len(files.log_files(gateway.folder))) == ([], 1)


def test_files_are_private_and_expire(make_gateway):
    gateway = make_gateway(retention_s=160)
    gateway.run(20)
    first, *others = files.log_files(gateway.folder)
    assert others, "an idle log rotates too"
    assert (gateway.folder.stat().st_mode & 0o777, first.path.stat().st_mode & 0o777) == (0o700, 0o600)
    os.utime(first.path, (0, EPOCH_MS / 1000 - 100))
    gateway.run(20)
    assert first.path.exists()
    gateway.run(20)
    assert (first.path.exists(), others[0].path.exists(), gateway.status.log_evicted) == (False, True, 0)


def test_full_disk_is_reported_and_leaves_a_gap_in_which_no_flow_stays_open(gateway, monkeypatch):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    gateway.recorder.seen([connection(), connection(port=1)])
    gateway.run(1)
    with monkeypatch.context() as patch:
        patch.setattr(files.atomic_file, "append", full)
        gateway.recorder.ended([connection()])
        gateway.run(25)
        assert gateway.status.log_error == f"{gateway.folder}: No space left on device"
        assert len(files.log_files(gateway.folder)) == 1
    gateway.run(30)
    assert gateway.status.log_error == ""
    assert gateway.gaps(10, 60) == [(11, 38, search.NOT_RECORDED)]
    assert (gateway.holders(50), gateway.holders(50, port=1)) == ([], [(A,)])


def test_hung_disk_delays_nothing_and_is_reported(gateway, monkeypatch):
    released, append = threading.Event(), files.atomic_file.append
    monkeypatch.setattr(files.atomic_file, "append", lambda *args: released.wait(60) and append(*args))
    for port in range(40):
        gateway.recorder.passed([connection(port=port)])
        gateway.run(1, wait=False)
    assert "too slow" in gateway.status.log_error
    released.set()
    gateway.recorder._writer._queue.join()
    gateway.run(30)
    assert gateway.status.log_error == ""
    assert [reason for *_, reason in gateway.gaps(10, 70)] == [search.NOT_RECORDED]
    assert (gateway.holders(10, port=0), gateway.holders(49, port=39)) == ([(A,)], [])


def test_log_continues_after_its_folder_was_deleted(gateway):
    gateway.recorder.seen([connection()])
    files.remove_log(gateway.folder)
    assert not gateway.folder.exists()
    gateway.run(20)
    assert gateway.holders(20) == [(A,)]


def test_torn_file_is_read_up_to_the_damage(gateway):
    gateway.recorder.passed([connection()])
    gateway.run(1)
    path = files.log_files(gateway.folder)[0].path
    whole = path.read_bytes()
    for tail in (gzip.compress(b'["period",1,')[:-9], bytes(100) + b"junk", gzip.compress(b"\xff\n")):
        path.write_bytes(whole + tail)
        assert (gateway.holders(10), gateway.gaps(10, 20)) == ([(A,)], [(11, 20, search.TOO_NEW)])


def test_lost_events_are_a_gap_until_a_later_scan_has_ended(gateway):
    gateway.run(1)
    gateway.recorder.begin_full_scan()
    gateway.recorder.missed(recording.OVERRUN)
    gateway.recorder.end_full_scan()
    gateway.run(10)
    gateway.scan()
    gateway.run(20)
    assert gateway.gaps(6, 35) == [(7, 22, recording.OVERRUN)]


def test_restart_is_a_gap(make_gateway):
    make_gateway().recorder.close()
    gateway = make_gateway(start_s=100)
    assert gateway.gaps(5, 105) == [(10, 100, search.NOT_RECORDED), (96, 101, recording.STARTED)]


@pytest.mark.parametrize(("step_s", "end_s"), [(100, 111), (-5, 10)])
def test_clock_step_is_a_gap(gateway, step_s, end_s):
    gateway.offset_ms += step_s * 1000
    gateway.run(120)
    assert gateway.gaps(6, 115) == [(6, end_s, recording.CLOCK_STEPPED)]


def test_silent_peer_is_a_gap_only_until_this_gateway_serves_the_address(gateway):
    gateway.configure(active=())
    gateway.run(20)
    gateway.status.peers = {"gw-a": PeerStatus("10.10.0.2", "silent")}
    gateway.run(10)
    gateway.configure(active=(f"{PUBLIC}/32",))
    gateway.run(20)
    assert gateway.gaps(5, 55) == [(27, 41, "gw-a was not in sync, and may have served the address")]
    assert gateway.gaps(5, 55, protocols=frozenset({1})) == [(11, 41, search.NOT_SERVED)]
    assert gateway.gaps(5, 55, address="192.0.2.201") == [(5, 55, search.FOREIGN)]
