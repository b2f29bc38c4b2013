"""An edge that loses its nftables table sends nothing from a pool's private address, with the real agents."""

import re
import sys
import time

import pytest
import yaml
from bgplb_lab.addresses import CLIENT
from bgplb_lab.demo import EDGE
from bgplb_lab.home import PUBLIC, SERVICE_HOST
from bgplb_lab.topology import Service

from tests.support.host_step import HIDDEN
from tests.support.lab.home import ECHO, SERVICE, home_lab
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(240)]

NEXT_HOP = "192.168.1.240"
SEND = f"""
import contextlib, socket, time
steady = socket.socket(type=socket.SOCK_DGRAM)
while True:
    with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as new:
        for each in (steady, new):
            each.sendto(b"x", ("{CLIENT}", 9))
    time.sleep(0.005)
"""
COUNT = f"""table ip seen {{ chain first {{ type filter hook prerouting priority -400
    udp dport 9 ip saddr {PUBLIC} counter; udp dport 9 ip saddr != {PUBLIC} counter; }}; }}"""


def test_a_flushed_edge_leaks_nothing_and_its_guard_yields_to_strict_rp_filter():
    with home_lab("flush") as lab:

        def counts():
            return [int(x) for x in re.findall(r"packets (\d+)", lab.run_on("transit", "nft", "list table ip seen"))]

        def guarded():
            return "32765:" in lab.run_on(EDGE, "ip", "rule")

        def assert_served():
            before = counts()[0]
            until(lambda: counts()[0] > before + 100, "outbound traffic")
            until(lab.ask, "a reply to the client")

        lab.run_on(EDGE, "sysctl", "net.ipv4.conf.all.rp_filter=2")
        assert lab.expose("443/tcp", "--to", ECHO, HIDDEN).returncode == 0
        (path,) = (lab.disk_folder / "manifests").glob("*expose-tcp-443*")
        manifest = yaml.safe_load(path.read_text())
        manifest["spec"] |= {"sessionAddresses": [NEXT_HOP], "outbound": {"sources": [SERVICE]}}
        path.write_text(yaml.safe_dump(manifest))
        lab.run_on(SERVICE_HOST, "ip", "route", "replace", "default", "via", NEXT_HOP)
        until(guarded, "the guard")
        lab.wait_until_ok()
        lab.run_on("transit", "nft", COUNT)
        lab.start(SERVICE_HOST, Service("send", (sys.executable, "-I", "-S", "-c", SEND)))
        assert_served()
        for _ in range(5):
            lab.run_on(EDGE, "nft", "flush", "ruleset")
            assert_served()
        print(f"datagrams from the public address, and from another: {counts()}")
        assert counts()[1] == 0
        time.sleep(4)  # two rounds of the forward path checks
        lab.wait_until_ok()

        for mode, expected in ((1, False), (0, True)):
            settings = f"for x in /proc/sys/net/ipv4/conf/*; do echo {mode} > $x/rp_filter; done"
            lab.run_on(EDGE, "sh", "-c", settings)
            until(lambda expected=expected: guarded() == expected, f"the guard to follow rp_filter={mode}")
            assert_served()
