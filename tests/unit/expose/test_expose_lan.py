"""The options and subcommands of `bgplb expose` for LAN hosts. Packets are tested in tests/e2e."""

import json
from dataclasses import replace

import pytest

from fsm.records.return_routes import is_next_hop_only
from orchestrator.client.errors import ExitCode
from orchestrator.manifests.folder import read_folder
from tests.support.cli.exposing import HOST, expose, files, folder, pools, run
from tests.support.host_step import HIDDEN

__all__ = ["folder"]

RANGE = "range 192.168.1.240-242"


def session_addresses(folder):
    return {name: pool.session_addresses for name, pool in pools(folder).items()}


def test_new_exposures_take_addresses_of_the_range_and_existing_ones_only_on_request(folder):
    expose(folder, f"25 --to {HOST} {HIDDEN}")
    assert "resets the connections of expose-tcp-25" in run(folder, RANGE)
    for words in (f"25 --to {HOST}", f"80 --to {HOST}", "81 --to gateway", f"82 --to {HOST} --no-keep-connections"):
        expose(folder, f"{words} {HIDDEN}")
    assert [name for name, each in session_addresses(folder).items() if each] == ["expose-tcp-80"]
    assert "0 free" in run(folder, "range --existing")
    taken = sorted(x for each in session_addresses(folder).values() for x in each)
    assert taken == ["192.168.1.240", "192.168.1.241", "192.168.1.242"]

    before = files(folder)
    assert "--share-pool or --no-keep-connections" in expose(folder, f"83 --to {HOST} {HIDDEN}", 6)
    assert files(folder) == before
    expose(folder, f"84 --to {HOST}")
    assert is_next_hop_only(*session_addresses(folder)["expose-tcp-84"]), "a host that sees its clients needs none"
    expose(folder, "remove 80/tcp")
    expose(folder, f"85 --to {HOST}")
    assert is_next_hop_only(*session_addresses(folder)["expose-tcp-85"]), "and takes none unasked"
    expose(folder, f"83 --to {HOST} --keep-connections")
    assert session_addresses(folder)["expose-tcp-83"] == ("192.168.1.240",)


def test_the_range_leaves_the_rest_of_the_group_alone_and_can_be_withdrawn(folder):
    before = read_folder(folder)
    run(folder, f"{RANGE} fd00::f0-fd00::ff")
    (group,) = read_folder(folder).edge_gateways
    assert group.session_ranges == ("192.168.1.240-192.168.1.242", "fd00::f0-fd00::ff")
    assert (replace(group, session_ranges=()),) == before.edge_gateways
    assert "19 free" in run(folder, "range")
    assert "no range is named" in run(folder, "range none")
    assert read_folder(folder).digest() == before.digest()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("192.168.1.250-240", "at most 1024 unused LAN addresses"),
        ("192.168.0.0/16", "at most 1024"),
        ("224.0.0.1-9", "at most 1024"),
        ("192.168.1.1-fd00::1", "at most 1024"),
        ("lan", "'lan'"),
        ("192.168.1.10-12", "192.168.1.11 is the gateway gw-a"),
        ("192.168.1.16/29", f"{HOST} is the target of expose-tcp-80"),
    ],
)
def test_a_bad_range_changes_nothing(folder, text, message):
    expose(folder, f"80 --to {HOST}")
    before = files(folder)
    assert message in run(folder, f"range {text}", 3, "192.168.1.11")
    assert files(folder) == before


def test_a_range_outside_the_gateways_lan_gets_a_warning(folder):
    assert "may not be on the gateways' LAN" in run(folder, RANGE, lan_address="10.10.0.11")
    assert "warning" not in run(folder, RANGE, lan_address="192.168.1.11")


def test_ports_of_one_host_share_a_pool_and_leave_it_one_by_one(folder):
    run(folder, RANGE)
    before = files(folder)
    expose(folder, f"80,443/tcp --to {HOST} --share-pool --keep-connections")
    expose(folder, f"443/udp --to {HOST} --share-pool")
    expose(folder, f"80 --to {HOST}:8080 --http-path /up")
    expose(folder, "25 --to 192.168.1.21 --share-pool --keep-connections")
    shared = "expose-host-192-168-1-20"
    assert session_addresses(folder) == {shared: ("192.168.1.240",), "expose-host-192-168-1-21": ("192.168.1.241",)}
    assert [each.to_port for each in pools(folder)[shared].forwards] == [8080, 443, 443]
    assert "checks port 80 already" in expose(folder, f"443 --to {HOST} --http-path /", 3)
    assert "only if you close it and expose it anew" in expose(folder, "443/tcp --to 192.168.1.21", 6)

    expose(folder, "remove 80/tcp")
    pool = pools(folder)[shared]
    assert ([each.label for each in pool.port_mappings], pool.health_check) == (["443/tcp", "443/udp"], None)
    expose(folder, "remove 443/tcp+udp")
    expose(folder, "remove 25/tcp")
    assert files(folder) == before


def test_a_masqueraded_udp_port_of_an_outbound_host_gets_a_warning_in_either_order(folder):
    run(folder, RANGE)
    assert "sends first" not in expose(folder, f"5060/udp --to {HOST} {HIDDEN}")
    assert f"{HOST}:5060/udp sends first" in expose(folder, f"outbound {HOST}")
    assert f"{HOST}:5061/udp sends first" in expose(folder, f"5061/udp --to {HOST} {HIDDEN}")
    assert "sends first" not in expose(folder, f"5061/udp --to {HOST} --keep-client-address")


def test_one_port_of_a_host_cannot_reply_through_two_pools(folder):
    run(folder, RANGE)
    expose(folder, f"500-510/udp --to {HOST} --keep-client-address")
    expose(folder, f"700/udp --to {HOST}:505 {HIDDEN}")
    assert HIDDEN in expose(folder, "700/udp --keep-client-address", ExitCode.REFUSED)

    file = folder / "expose-udp-700.yaml"  # by hand: its check must then fail
    file.write_text(file.read_text().replace("masquerade: true", "masquerade: false"))
    assert not pools(folder)["expose-udp-700"].forwards[0].masquerade
    script = run(folder, f"routes {HOST}")
    assert ("192.168.1.240" in script, "192.168.1.241" in script) == (True, False)


def test_an_allow_list_is_replaced_kept_and_lifted(folder):
    def allowed(options):
        expose(folder, f"22 --to {HOST} {options}")
        return pools(folder)["expose-tcp-22"].port_mappings[0].sources

    assert allowed("--allow 203.0.113.0/24 --allow 198.51.100.7") == ("203.0.113.0/24", "198.51.100.7/32")
    assert allowed("--allow 203.0.113.0/25") == allowed("--check-interval 5") == ("203.0.113.0/25",)
    assert "203.0.113.0/25" in run(folder, "list")
    assert allowed("--allow any") == ()


@pytest.mark.parametrize("text", ["203.0.113.1/24", "2001:db8::/32", "any,198.51.100.7", "example.com", ","])
def test_a_bad_allow_list_opens_no_port(folder, text):
    assert "--allow" in expose(folder, f"22 --to {HOST} --allow {text}", 3)
    assert not pools(folder)


def test_outbound_hosts_of_one_public_address_share_a_pool_until_the_last_is_removed(folder):
    assert "bgplb expose range" in expose(folder, f"outbound {HOST}", 8)
    run(folder, RANGE)
    before = files(folder)
    assert "default via 192.168.1.240" in expose(folder, f"outbound {HOST}")
    assert "On each host of 192.168.1.64/28" in expose(folder, "outbound 192.168.1.64/28")
    assert "default via 192.168.1.240 src 192.168.1.70" in run(folder, "routes 192.168.1.70")
    expose(folder, "outbound 192.168.1.21 --address 203.0.113.11")
    rows = json.loads(run(folder, "list -o json"))["outbound"]
    assert {(row["source"], row["public_address"], row["pool"]) for row in rows} == {
        (f"{HOST}/32", "", "outbound"),
        ("192.168.1.64/28", "", "outbound"),
        ("192.168.1.21/32", "203.0.113.11", "outbound-203-0-113-11"),
    }
    assert "overlaps the source 192.168.1.64/28" in expose(folder, "outbound 192.168.1.70", 6)
    assert "leaves from another address" in expose(folder, "outbound 192.168.1.21", 6)
    for source in (HOST, HOST, "192.168.1.64/28", "192.168.1.21"):
        expose(folder, f"outbound {source} --remove")
    assert files(folder) == before


@pytest.mark.parametrize("words", ["0.0.0.0/0", "192.168.1.20/24", "mail", f"{HOST} --address 2001:db8::1"])
def test_a_bad_outbound_host_changes_nothing(folder, words):
    run(folder, RANGE)
    assert "HOST" in expose(folder, f"outbound {words}", 3)
    assert not pools(folder)


def test_a_spread_exposure_never_gets_a_session_address(folder):
    run(folder, RANGE)
    expose(folder, f"80 --to {HOST} --spread 2 {HIDDEN}")
    expose(folder, f"25 --to {HOST} --keep-client-address")
    before = files(folder)
    run(folder, "range --existing")
    for option in ("--keep-connections", "--keep-client-address"):
        assert "give --spread 1" in expose(folder, f"80 --to {HOST} {option}", ExitCode.BAD_INPUT)
    fix = "--no-keep-connections --no-keep-client-address"
    assert f"add {fix}" in expose(folder, f"25 --to {HOST} --spread 2", ExitCode.BAD_INPUT)
    assert files(folder) == before
    expose(folder, f"25 --to {HOST} --spread 2 {fix}")
    assert not any(session_addresses(folder).values())


def test_a_service_that_leaves_the_gateways_gets_a_route_for_its_replies_or_is_refused(folder):
    expose(folder, "80 --to gateway --keep-client-address --spread 2")
    assert f"give --spread 1, or give {HIDDEN}" in expose(folder, f"80 --to {HOST}", ExitCode.BAD_INPUT)
    expose(folder, f"80 --to {HOST} --spread 1")
    assert session_addresses(folder)["expose-tcp-80"]


def test_a_manifest_that_routes_replies_in_its_own_way_gets_no_session_address(folder):
    expose(folder, f"80 --to {HOST} --spread 2 {HIDDEN}")
    file = folder / "expose-tcp-80.yaml"
    file.write_text(file.read_text().replace("masquerade: true", "masquerade: false"))
    run(folder, RANGE)
    expose(folder, f"80 --to {HOST}:8080 --spread 1")
    assert session_addresses(folder) == {"expose-tcp-80": ()}


def test_share_pool_refuses_ports_that_are_in_separate_pools_and_its_advice_works(folder):
    run(folder, RANGE)
    expose(folder, f"80,81 --to {HOST}")
    expose(folder, "82 --to gateway --share-pool")
    before = files(folder)
    for ports in ("80,81", "80", "81", "82", "83,81"):
        assert "and exposed anew" in expose(folder, f"{ports} --to {HOST} --share-pool", ExitCode.REFUSED)
    assert files(folder) == before
    expose(folder, "remove 80,82/tcp")
    expose(folder, f"80,81 --to {HOST} --share-pool")
    assert len(pools(folder)) == 1
    expose(folder, f"25 --to {HOST}")
    assert "unchanged" in expose(folder, f"80,81 --to {HOST} --share-pool")


def test_a_shared_pool_is_judged_after_all_its_ports_have_changed(folder):
    run(folder, RANGE)
    expose(folder, f"80,81 --to {HOST} --share-pool --keep-client-address")
    options = f"--to {HOST} --no-keep-client-address --no-keep-connections"
    expose(folder, f"80 {options}", ExitCode.BAD_INPUT)
    expose(folder, f"80,81 {options}")
    assert not any(session_addresses(folder).values())


def test_a_new_target_may_not_lie_beside_the_pools_address(folder):
    expose(folder, f"80 --to {HOST}")
    assert "10.79.0.1 in 10.79.0.0/24" in expose(folder, "80 --to 10.79.0.20", ExitCode.REFUSED)
