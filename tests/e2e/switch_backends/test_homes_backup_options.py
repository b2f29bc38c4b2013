"""A backup backend beside the other options of `bgplb expose`, on hosts with ufw. The tests run in order."""

import time

import pytest

from tests.support.host_step import HIDDEN
from tests.support.sites.backup_site import A, B, BackupSite
from tests.support.sites.home_site import CLIENT, GATEWAYS, SERVER

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(600)]

FORBIDDEN = "192.168.1.22"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with BackupSite(tmp_path_factory.mktemp("options"), tools=["iproute2"], installed=True) as site:
        site.set_up(*(f"--allow-target {each}" for each in (A, B, "gateway")))
        yield site


def test_a_failing_get_sends_a_spread_pool_to_a_page_on_the_gateways(site):
    site.start("A", 8080)
    for gateway in GATEWAYS:
        site.start(gateway, 8090)
        site.enter(gateway, "ufw allow in on bgplb-+ to any port 8090 proto tcp")
    site.enter(
        SERVER, f"bgplb expose 80/tcp --to {A}:8080 {HIDDEN} --backup gateway:8090 --http-path /health --spread 2"
    )
    # Both shards may start on the gateway whose check passes first, and evening them out resets connections.
    site.wait(lambda: len({each["owner"] for each in site.pool("expose-tcp-80")["shards"]}) == 2, "the spread", 90)
    site.wait_healthy()
    moves = site.moves()
    with site.clients("load", 80) as load:
        assert site.await_requests(load) == {"A"}
        (site.folder / "A.sick").touch()
        site.await_verdict("DEGRADED", "OnBackupBackend")
        assert f"{A}:8080: HTTP status 503" in site.enter(SERVER, "bgplb status", 1)
        assert site.await_requests(load) <= set(GATEWAYS)
        (site.folder / "A.sick").unlink()
        site.await_verdict("OK")
        assert site.await_requests(load) == {"A"}
        assert load.answers() <= {"A", *GATEWAYS}
    site.enter(SERVER, "bgplb history")
    assert site.moves() == moves


def test_a_backup_outside_the_allowed_targets_is_reported_and_costs_no_client(site):
    with site.clients("load", 80) as load:
        assert "not among the gateway's allowed targets" in site.enter(
            SERVER, f"bgplb expose 80/tcp --backup {FORBIDDEN}"
        )
        site.await_verdict("DEGRADED", "BackupBackendDown")
        site.enter(SERVER, "bgplb expose 80/tcp --backup none")
        site.await_verdict("OK")
        assert load.answers() == {"A"}
    assert "169.254.1" not in site["gw-a"].run("nft", "list", "table", "inet", "bgplb")
    site.enter(SERVER, "bgplb expose remove 80/tcp")


def test_a_udp_flow_leaves_only_a_dead_backend(site):
    site.start("A", 5001, udp=True)
    site.start("B", 6001, udp=True)
    options = "--check first-port --check-interval 1 --udp-request 3f"
    site.enter(SERVER, f"bgplb expose 4001-4003/udp --to {A}:5001 {HIDDEN} --backup {B}:6001 {options}")
    with site.clients("udp", 4001) as flow:
        assert flow.answers() == {"A"}
        switched_s = site.await_answer(flow, "B", site.kill("A", 5001))
        site.start("A", 5001, udp=True)
        site.await_verdict("OK")
        with site.clients("udp", 4001) as new_flow:
            assert new_flow.answers() == {"A"}
        site.await_requests(flow)
        assert flow.answers(switched_s) == {"B"}
        site.await_answer(flow, "A", site.kill("B", 6001))
    site.enter(SERVER, "bgplb expose remove 4001-4003/udp")


def test_a_udp_service_that_ignores_the_check_is_found_dead_while_clients_keep_sending(site):
    """The clients use up the host's allowance of ICMP errors."""
    site.start("A", 5005, udp=True)
    site.start("B", 5005, udp=True)
    site.enter(SERVER, f"bgplb expose 5005/udp --to {A} {HIDDEN} --backup {B}")
    site.wait_healthy()
    moves = site.moves()
    with site.clients("stream", 5005) as flow:
        killed_s = site.kill("A", 5005)
        print(f"the backup answered after {site.await_answer(flow, 'B', killed_s) - killed_s:.1f} s")
        site.await_verdict("DEGRADED", "OnBackupBackend")
        site.kill("B", 5005)
        site.wait(lambda: site.status()["verdict"]["word"] == "OUTAGE", "the outage")
        site.start("A", 5005, udp=True)
        site.await_answer(flow, "A", time.monotonic())
    assert site.moves() == moves
    site.enter(SERVER, "bgplb expose remove 5005/udp")


def test_both_backends_see_their_clients_and_the_first_to_recover_serves(site):
    site.start("B", 8080)
    site.enter(SERVER, "bgplb expose range 192.168.1.240-192.168.1.247")
    site.enter(SERVER, f"bgplb expose 8080/tcp --to {A} --backup {B} --keep-client-address --wait 0 >/dev/null")
    site.route_replies("A", A)
    site.wait(lambda: f"{B} has not taken its step" in site.status()["verdict"]["text"], "the missing step")
    assert site.status()["verdict"]["word"] == "DEGRADED"
    site.route_replies("B", B)
    site.wait_healthy()
    moves = site.moves()
    with site.clients("load", 8080) as load:
        site.await_answer(load, "B", site.kill("A", 8080))
        site.await_verdict("DEGRADED", "OnBackupBackend")
        site.kill("B", 8080)
        site.await_verdict("OUTAGE", "ServiceDown", "BackupBackendDown")
        site.start("B", 8080)
        site.await_answer(load, "B", time.monotonic())
        assert {each.source for each in load.requests() if each.answer in ("A", "B")} == {CLIENT}
    site.await_verdict("DEGRADED", "OnBackupBackend")
    site.enter(SERVER, "bgplb history")
    assert site.moves() == moves
