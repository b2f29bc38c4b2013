"""A home lab with every main option of `bgplb expose`, saved for the guest."""

import json
from ipaddress import IPv4Address

from bgplb_lab import control
from bgplb_lab.old_kernel import capture

from tests.support.host_step import HIDDEN
from tests.support.lab.home import SERVICE, home_lab
from tests.support.lab.routed_hosts import GATEWAYS, PORT, SERVICE_IPV6, expose, install_routes, with_ipv6

LONG_LIST = [f"{IPv4Address('172.16.0.0') + 8 * number}/30" for number in range(5000)]
MASQUERADED = (
    f"8070/tcp --to {SERVICE}:8000 --via gw-b",
    f"8000/tcp+udp --to {SERVICE}",
    f"8000/tcp+udp --to {SERVICE_IPV6}",
    f"8010-8012/tcp+udp --to {SERVICE}:9010",
    f"8020/tcp --to {SERVICE} --allow 198.51.100.8/29",
    f"8021/tcp --to {SERVICE} --deny 198.51.100.7",
    f"8022/tcp --to {SERVICE} --deny-file {{long_list}}",
    f"8030/tcp --to {SERVICE} --limit 5",
    f"8031/tcp --to {SERVICE} --limit 3/h",
    f"8040/tcp --to {SERVICE} --spread 2",
    "8050-8051/tcp+udp --to gateway:9050",
)


def save(folder):
    with home_lab("oldkernel", with_ipv6) as lab:
        (long_list := lab.disk_folder / "denied.txt").write_text("\n".join(LONG_LIST))
        for words in MASQUERADED:
            expose(lab, f"{words.format(long_list=long_list)} {HIDDEN} --check none --wait 0")
        closed = f"{SERVICE}:9060"
        expose(lab, f"8060/tcp --to {closed} --backup {SERVICE}:{PORT} {HIDDEN} --optional --wait 0")
        expose(lab, "range 192.168.1.240-249 fd00::f0-fd00::f9")
        for host in (SERVICE, SERVICE_IPV6):
            expose(lab, f"{PORT}/tcp+udp --to {host} --keep-client-address --wait 0")
        expose(lab, f"outbound {SERVICE} --wait 0")

        def is_served():
            for host in (SERVICE, SERVICE_IPV6):
                install_routes(lab, host)
            rows = json.loads(lab.expose("list", "-o", "json").stdout)["exposures"]
            print(pending := [row for row in rows if row["state"] != "served"])
            return not pending or None

        control.wait_for("all ports to be served", is_served, 120)
        expose(lab, f"outbound {SERVICE}")
        lab.wait_until_ok()
        capture.save_site(lab, GATEWAYS, folder)
