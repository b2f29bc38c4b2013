"""`bgplb join` from the packages on a gateway that is the router, and on one with a second network."""

import pytest

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import SERVER, SERVICE, ip
from tests.support.sites.quick_start import PRINTED_JOIN, QuickStart
from tests.support.sites.small_internet import MASQUERADE, wire

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]


class SiteWithoutFirewall(QuickStart):
    firewall = ()


def test_a_router_finds_its_lan_and_another_host_asks(tmp_path):
    with SiteWithoutFirewall(tmp_path, tools=["nftables"], installed=True) as site:
        router, second = site["gw-a"], site["gw-b"]
        wire(router, "out", site.internet, "isp")
        ip(site.internet, "address add 100.64.9.1/24 dev isp")
        ip(router, "address add 100.64.9.2/24 dev out", "route replace default via 100.64.9.1")
        router.run("nft", MASQUERADE)
        for host, address in ((router, "192.168.20.11"), (second, "192.168.20.12")):
            wire(host, "eth1", site.router, f"{host.name}-2")
            ip(host, f"address add {address}/24 dev eth1")
        site.enter(SERVER, "bgplb init")

        assert "--lan-address 192.168.1.11 " in site.enter("gw-a", PRINTED_JOIN, ExitCode.BAD_INPUT)
        assert router.ask("test", "-e", "/etc/bgplb/membership.yaml").returncode
        ip(router, "link set eth1 down")
        assert "LAN address 192.168.1.11," in site.enter("gw-a", PRINTED_JOIN)

        # Input that comes before its question counts as a script's.
        answer = 'answer() { until grep -qs "$1" screen; do sleep 0.2; done; sleep 1; echo $2; }'
        keys = "(answer 'Which is' 7; answer 'Give a number' 1)"
        said = site.enter("gw-b", f"{answer}; {keys} | script -qfec 'exec {PRINTED_JOIN}' screen")
        assert "2  192.168.20.12/24 on eth1" in said and "Give a number" in said
        assert "LAN address 192.168.1.12, ping targets 192.168.1.1" in said

        site.enter(SERVER, f"bgplb expose 443/tcp --to {SERVICE} {HIDDEN}")
        site.wait_healthy()
        for name, address in (("gw-a", "192.168.1.12"), ("gw-b", "192.168.1.11")):
            site.enter(SERVER, f"bgplb gateway drain {name} --reason test; bgplb gateway undrain {name} --reason test")
            assert site.fetch() == ["service", address]
            site.wait_healthy()
