"""Beacons and routers' MAC addresses on the real kernel, in both families."""

import socket
from contextlib import closing

import pytest

from dataplane.host.namespace import in_namespace
from dataplane.netlink.surroundings import LanSurroundings, Surroundings
from dataplane.probe.beacons import Beacons
from tests.support.kernel.namespaces import inside, ip
from tests.support.waiting import until

SURVEY, MAC = "0123456789abcdef", "02:00:00:00:00:02"
PREFIXES = {4: "10.10.0.", 6: "fd10::"}


@pytest.fixture
def lan(make_namespace):
    here, there = make_namespace(), make_namespace()
    ip("-n", here, "link", "add", "lan0", "type", "veth", "peer", "name", "lan0", "address", MAC, "netns", there)
    for namespace, last in ((here, 1), (there, 2)):
        assert inside(namespace, "sysctl", "-qw", "net.ipv6.conf.lan0.accept_dad=0").returncode == 0
        ip("-n", namespace, "addr", "add", f"10.10.0.{last}/24", "dev", "lan0")
        ip("-n", namespace, "addr", "add", f"fd10::{last}/64", "dev", "lan0", "nodad")
        ip("-n", namespace, "link", "set", "lan0", "up")
    return here, there


def drop(namespace, hook, rule):
    chain = f"add chain inet t {hook} {{ type filter hook {hook} priority 0; }}"
    assert inside(namespace, "nft", f"add table inet t; {chain}; add rule inet t {hook} {rule} drop").returncode == 0


def beacons(namespace, address, survey=SURVEY):
    with in_namespace(namespace):
        return closing(Beacons(survey, address))


def send(namespace, sender, destination):
    with in_namespace(namespace):
        sender.send(destination)


@pytest.mark.parametrize("version", PREFIXES)
@pytest.mark.parametrize("filtered", ["meta l4proto udp", "icmp type echo-request"])
def test_a_beacon_passes_a_closed_firewall_and_a_filter_for_one_protocol(lan, version, filtered):
    (here, there), prefix = lan, PREFIXES[version]
    drop(here, "output", filtered.replace("icmp", "icmpv6") if version == 6 else filtered)
    drop(there, "input", "meta l4proto { udp, icmp }"), drop(there, "input", "icmpv6 type echo-request")
    with beacons(here, prefix + "1") as sender, beacons(there, prefix + "2") as listener:
        heard = until(lambda: send(here, sender, prefix + "2") or set(listener.receive(())), within_s=10)
    assert heard == {(sender.own, prefix + "1")}


@pytest.mark.parametrize("version", PREFIXES)
def test_replies_tunnels_other_surveys_and_other_addresses_do_not_count(lan, version):
    (here, there), prefix = lan, PREFIXES[version]
    with (
        beacons(here, prefix + "1") as sender,
        beacons(here, prefix + "1") as gets_replies,
        beacons(there, prefix + "2") as control,
        beacons(there, prefix + "2") as behind_tunnel,
        beacons(there, prefix + "2", "f" * 16) as other_survey,
        beacons(there, prefix + "3") as other_address,
    ):
        until(lambda: send(here, sender, prefix + "2") or set(control.receive(())), within_s=10)
        with in_namespace(here), pytest.raises(ConnectionRefusedError):  # a round trip, so the beacon's reply is in too
            socket.create_connection((prefix + "2", 9), timeout=5)
        assert not list(behind_tunnel.receive(["lan0"]))
        assert not [x for each in (gets_replies, other_survey, other_address) for x in each.receive(())]


@pytest.mark.parametrize("version", PREFIXES)
def test_the_router_is_found_on_the_lan_interface_although_another_default_route_wins(lan, version):
    (here, there), prefix, family = lan, PREFIXES[version], f"-{version}"
    ip("-n", here, "link", "add", "lte0", "up", "type", "veth", "peer", "name", "modem")
    ip("-n", here, "link", "set", "modem", "up")
    ip("-n", here, family, "route", "add", "default", "dev", "lte0", "metric", "1")
    with in_namespace(here), closing(LanSurroundings()) as reader:
        until(lambda: reader.look("lan0", version, ()) == Surroundings(), within_s=10)
        assert reader.look("lan0", version, [prefix + "9"]) == Surroundings(cut_off=True)
        until(lambda: reader.look("lan0", version, [prefix + "9", prefix + "2"]) == Surroundings((MAC,)), within_s=10)
        ip("-n", here, family, "route", "add", "default", "via", prefix + "2", "metric", "2")
        assert reader.look("lan0", 4, [prefix + "9"]) == Surroundings((MAC,))
        ip("-n", here, "link", "set", "lte0", "arp", "off")  # as a VPN's interface is
        assert reader.look("lte0", version, [prefix + "9"]) == Surroundings()
        ip("-n", there, "link", "set", "lan0", "down")
        assert reader.look("lan0", version, ()) == reader.look("gone", version, ()) == Surroundings(cut_off=True)
