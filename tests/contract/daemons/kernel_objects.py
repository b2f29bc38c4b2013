"""Adds foreign objects to a host's kernel, and lists bgplb's own."""

import json

from dataplane.model import RULE_PRIORITIES
from tests.support.daemons.box import Box

FOREIGN_NFT = """table inet theirs {
    chain forward {
        type filter hook forward priority 0; policy accept;
    }
}
"""


def add_foreign_objects(box: Box) -> None:
    """Add objects that resemble bgplb's, but each lack one of its ownership markers."""
    box.run("ip", "link", "add", "lan0", "type", "veth", "peer", "name", "lan1")
    box.run("ip", "address", "add", "10.10.0.11/24", "dev", "lan0")
    box.run("ip", "link", "set", "lan0", "up")
    box.run("ip", "link", "set", "lan1", "up", "alias", "bgp-somebody")
    box.run("ip", "route", "add", "198.51.100.0/24", "dev", "lan0", "proto", "static")
    box.run("ip", "route", "add", "198.51.101.0/24", "dev", "lan0", "table", "10099", "proto", "static")
    box.run("ip", "rule", "add", "from", "198.51.100.0/24", "lookup", "10077", "priority", "10077")
    box.run("ip", "rule", "add", "from", "198.51.101.0/24", "lookup", "main", "priority", "20000", "protocol", "77")
    box.run("nft", "-f", "-", stdin=FOREIGN_NFT)


def sysctls(box: Box) -> str:
    names = ("net.ipv4.ip_forward", "net.ipv4.conf.all.rp_filter", "net.ipv4.conf.lan0.rp_filter")
    return "".join(box.run("cat", f"/proc/sys/{name.replace('.', '/')}").stdout for name in names)


def owned_objects(box: Box) -> dict[str, str]:
    """The objects that bgplb owns."""
    routes = json.loads(box.run("ip", "-j", "-d", "route", "show", "table", "all").stdout)
    rules = json.loads(box.run("ip", "-j", "-d", "rule", "show").stdout)
    found = {f"route {r['dst']}": "" for r in routes if r.get("protocol") == "77"}
    found |= {
        f"rule {r['priority']}": "" for r in rules if r.get("protocol") == "77" and r["priority"] in RULE_PRIORITIES
    }
    found |= {f"link {name}": "" for name in box.links() if name.startswith("bgplb-")}
    if box.run("nft", "list", "table", "inet", "bgplb", check=False).returncode == 0:
        found["nft"] = ""
    if "bgplb-probe" in box.run("ip", "netns", "list").stdout:
        found["namespace"] = ""
    return found
