"""The README's commands and a power cut, on hosts that have none of the packages' parts, and with the .rpm."""

import json
import re

import pytest

from tests.support.daemons.box import need
from tests.support.pinned import pinned
from tests.support.repository.sources import REPOSITORY
from tests.support.sites.built import build, rebuild
from tests.support.sites.home_site import GATEWAYS, SERVER
from tests.support.sites.quick_start import QuickStart

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

OUR_PROCESSES = "ls -l /proc/[0-9]*/exe 2>/dev/null | grep bgplb | cut -d/ -f3"


class MixedSite(QuickStart):
    """Without ufw, which needs Python."""

    firewall = ()

    def __init__(self, folder, systems):
        self.systems = dict(zip((SERVER, *GATEWAYS), systems, strict=True))
        super().__init__(folder)

    def system_of(self, name):
        return pinned(self.systems[name])


class FirewalldSite(QuickStart):
    firewall = ("firewalld", "dbus")


def play_and_cut_power(site):
    assert "PASSED" in site.play()
    assert site.served()
    site.wait_healthy()
    for name in site.hosts:
        site.enter(name, "bgplb doctor")
    site.power_off(owner := site.owner())
    site.wait(site.served, "the failover")
    site.wait(lambda: site.owner() not in (owner, None), "the new owner in the status")
    site.power_on(owner)
    site.wait_healthy()


@pytest.mark.parametrize("systems", ["debian11 debian debian13", "debian13 debian11 debian"])
def test_the_same_deb_serves_on_three_debian_releases(tmp_path, systems):
    with MixedSite(tmp_path, systems.split()) as site:
        site.install_packages()
        play_and_cut_power(site)
        for host in site.hosts.values():
            assert not {"python3", "bird", "nft", "etcd"} & set(
                host.run("ls", "/usr/bin", "/usr/sbin", "/sbin/").split()
            )
            maps = host.ask("sh", "-c", f"for pid in $({OUR_PROCESSES}); do cat /proc/$pid/maps; done").stdout
            libraries = set(re.findall(r"(?m) (/\S+\.so[.\d]*)$", maps))
            assert libraries
            assert {each for each in libraries if "/bgplb/" not in each and "libnss_" not in each} == set()
        assert {"python", "bird", "nft", "ip", "wireguard-go", "etcd"} <= set(
            json.loads(site[SERVER].run("bgplb", "version", "-o", "json"))["parts"]
        )


def test_the_rpm_serves_behind_firewalld_and_erasing_it_leaves_nothing_running(tmp_path):
    need("rpmbuild", "createrepo_c")
    build(REPOSITORY, "--format=rpm", str(built := tmp_path / "rpm"))
    newer = rebuild(tmp_path / "newer", "--format=rpm")

    def install(host):
        host.type("systemctl unmask dbus.socket; systemctl start dbus firewalld; firewall-cmd --add-port=8022/tcp")
        host.receive((built / ("server" if host.name == SERVER else "gateway")).iterdir(), "/root")
        host.type("rpm --upgrade --nodeps ./*.rpm")  # rpm does not know what dpkg has installed

    with FirewalldSite(tmp_path, tools=("rpm", "netbase", "nftables")) as site:
        site.in_parallel(install)
        play_and_cut_power(site)
        site.enter(SERVER, "firewall-cmd --query-port=8022/tcp")
        pid = site[SERVER].main_pid("bgplb-etcd")
        site.enter(SERVER, "rpm --reinstall --nodeps ./*.rpm; rpm --verify --all --nodeps; bgplb upgrade")
        site[SERVER].receive((newer / "server").iterdir(), "/root/newer")
        assert "restart bgplb-edge-agent" in site.enter(SERVER, "rpm --upgrade --nodeps newer/*.rpm; bgplb upgrade")
        assert site.served()
        assert site[SERVER].type("stat --format=%G /etc/bgplb/manifests") == "bgplb-join\n"
        assert site[SERVER].main_pid("bgplb-etcd") == pid
        for name in (*GATEWAYS, SERVER):
            assert site[name].type(OUR_PROCESSES)
            site.enter(name, "rpm --erase $(rpm --query --all 'bgplb*'); test ! -e /usr/lib/bgplb")
            site.wait(lambda name=name: not site[name].type(OUR_PROCESSES), "the processes to end", 10)
            left = site[name].type("ip link; ip rule; nft list ruleset; firewall-cmd --permanent --list-all-zones")
            assert not re.search("bgplb|7443", left), left
