"""The manual's commands for client addresses and outbound traffic, from the packages, with a LAN host that reboots."""

import json
import re
import sys

import pytest

from tests.support.repository.pages import read_page
from tests.support.sites.home_site import CLIENT, FETCH, GATEWAYS, PUBLIC, SERVER, SERVICE
from tests.support.sites.quick_start import COMMANDS, QuickStart

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(900)]

HOST, HOME_LINE = "192.168.1.21", "100.64.0.2"
RESERVED = "cat /proc/sys/net/ipv4/ip_local_reserved_ports"
LEFT = f"""{RESERVED}; nft list tables | sort; ip rule; ip route show table all | grep -v local
ls /etc/bgplb* /etc/systemd/system/*/bgplb* 2>&1 || true"""


def run_page_commands(site, page, section=None):
    """Run the page's first commands on the server, and the script that they print on the LAN host."""
    text = read_page(page).section(section) if section else read_page(page)
    printed = site.enter(SERVER, text.blocks("sh")[0].replace(SERVICE, HOST))
    if script := re.search(r"#!/bin/sh\n.*", printed, re.DOTALL):  # `enter` takes a port's step by itself
        site["mail"].type(script[0])


def leaves_from(site):
    nsenter = "nsenter", f"--target={site['mail'].pid}", "--net", sys.executable, "-I", "-S", "-c", FETCH
    return site.client.run(*nsenter, CLIENT, "25").split()[1:]


def test_a_lan_host_keeps_its_routes_through_a_reboot_and_loses_all_of_them_at_the_end(tmp_path):
    with QuickStart(tmp_path, tools=["nftables"], installed=True) as site:
        site.play(COMMANDS[:3])
        site.add_hosts({"mail": HOST})
        mail = site["mail"]
        mail.type("ufw allow 443/tcp")
        site.listen(mail, 443)
        site.listen(site.client, 25)
        before = mail.type(LEFT)

        run_page_commands(site, "docs/guides/client-addresses.md", "The step")
        refused = site[SERVER].ask("sh", "-c", site[SERVER].run("bgplb", "expose", "routes", HOST, "--line"))
        assert (refused.returncode, refused.stderr) == (1, f"This host does not have {HOST}.\n")
        site.wait_healthy()
        assert (site.fetch(), leaves_from(site)) == (["mail", CLIENT], [HOME_LINE])
        (row,) = json.loads(site[SERVER].run("bgplb", "expose", "list", "-o", "json"))["exposures"]
        assert row["keeps_connections"], "join has opened the port of conntrack sync"

        site.enter(SERVER, f"bgplb expose 53000-53009/udp --to {HOST} --keep-client-address --check host --wait 0")
        run_page_commands(site, "docs/guides/outbound.md")
        assert f"leaves from {PUBLIC}" in site.enter(SERVER, f"bgplb expose outbound {HOST}")
        assert leaves_from(site) == [PUBLIC]

        site.power_off("mail")
        site.power_on("mail")
        site.listen(mail, 443)
        site.wait(lambda: site.fetch() == ["mail", CLIENT], "the client's address after a reboot")
        assert leaves_from(site) == [PUBLIC]
        assert mail.type(RESERVED).strip() == "53000-53009"
        mail.type("ip rule del pref 20079; ip rule del pref 20077; nft delete table ip bgplb_routes_192_168_1_21")
        site.wait(lambda: site.fetch() == ["mail", CLIENT] and leaves_from(site) == [PUBLIC], "the rules")

        site.wait_healthy()
        site.power_off(GATEWAYS[0])
        site.wait(lambda: site.fetch() == ["mail", CLIENT] and leaves_from(site) == [PUBLIC], "the failover")
        site.power_off(GATEWAYS[1])
        assert leaves_from(site) == []
        for name in GATEWAYS:
            site.power_on(name)
        site.wait_healthy()

        site.enter(SERVER, "bgplb expose remove 53000-53009/udp")
        site.enter(SERVER, f"bgplb expose remove 443/tcp; bgplb expose outbound {HOST} --remove")
        mail.type(site[SERVER].run("bgplb", "expose", "routes", HOST))
        mail.type("nft delete table ip bgplb_routes_192_168_1_21")  # it guards former clients until the next boot
        assert (mail.type(LEFT), leaves_from(site)) == (before, [HOME_LINE])
