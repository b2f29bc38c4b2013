"""A QuickStart site that can have a second house, and a second line in the first.

    client -- internet -- server
               |   |   |
          router  lte  router2
               |   |   |
       LAN: gw-a, service   LAN with the same range: other-house, which has the service's address

The gateways start in the first house, on the fibre. What a method changes lasts through `power_off` and `power_on`.
"""

import json
from contextlib import closing
from functools import cached_property

from tests.support.sites.home_site import SERVICE, Line, first_hop, ip
from tests.support.sites.quick_start import QuickStart
from tests.support.sites.small_internet import MASQUERADE, NetworkNamespace
from tests.support.sites.systemd_machine import SystemdMachine

OTHER_DEVICE = "other-house"
"""The name with which the second house's device answers `fetch`."""
LTE_ROUTER, LTE_RTT_MS = "192.168.1.2", 60
FIBRE_SOURCE, SECOND_HOUSE_SOURCE, LTE_SOURCE = "100.64.0.2", "100.64.1.2", "100.64.2.2"
"""The lines' addresses, as the server sees them."""
# A gateway's checks and its masqueraded clients have the same source, but the checks have crossed only the gateway.
COUNT_PACKETS = f"""table ip count {{
  counter total {{}}
  counter routed {{}}
  chain in {{
    type filter hook prerouting priority -300
    iifname "eth0" ip daddr {SERVICE} counter name total ip ttl < 63 counter name routed
  }}
}}"""
CUT = """add table inet cut
add chain inet cut through { type filter hook forward priority -10; policy drop; }"""


class HomesSite(QuickStart):
    def __init__(self, *arguments, **options) -> None:
        self.elsewhere: set[str] = set()
        self.on_lte: set[str] = set()
        super().__init__(*arguments, **options)

    def move_to_second_house(self, name: str = "gw-b") -> None:
        """Plug a host into the second house's LAN, with the address that it had."""
        router, _ = self._switch_of(name, self.addresses[name])
        ip(router, f"link delete {name}")
        self.elsewhere.add(name)
        self._connect(self[name], self.addresses[name])
        assert self.other_device

    def move_to_first_house(self, name: str = "gw-b") -> None:
        ip(self.router2, f"link delete {name}")
        self.elsewhere.remove(name)
        self._connect(self[name], self.addresses[name])

    @cached_property
    def router2(self) -> NetworkNamespace:
        router = self._add_router("router2", SECOND_HOUSE_SOURCE, self.line.rtt_ms)
        ip(router, "link add lan up address 02:02:00:00:00:01 type bridge forward_delay 0")
        ip(router, f"address add {first_hop(SERVICE)}/24 dev lan")
        return router

    @cached_property
    def other_device(self) -> NetworkNamespace:
        """The second house's device at the service's address. It listens on TCP port 443."""
        device = self.enter_context(closing(NetworkNamespace(OTHER_DEVICE)))
        self.elsewhere.add(OTHER_DEVICE)
        self._connect(device, SERVICE)
        device.run("nft", COUNT_PACKETS)
        self.listen(device, 443)
        return device

    def client_packets_at_second_house(self) -> int:
        """The packets that `other_device` has got from beyond its LAN, whether masqueraded or not."""
        return counted_packets(self.other_device, "ip", "count", "routed")

    def all_packets_at_second_house(self) -> int:
        """The same, and those of the hosts on its LAN, such as a gateway's service checks."""
        return counted_packets(self.other_device, "ip", "count", "total")

    def put_on_lte(self, name: str = "gw-b") -> None:
        """Route a host of the first house through the LTE router. Tunnels that exist change their source address."""
        assert self.lte
        self.on_lte.add(name)
        ip(self[name], f"route replace default via {LTE_ROUTER}")

    @cached_property
    def lte(self) -> NetworkNamespace:
        router = self._add_router("lte", LTE_SOURCE, LTE_RTT_MS)
        super()._connect(router, LTE_ROUTER)
        ip(router, f"route replace default via {first_hop(LTE_SOURCE)}")
        return router

    def cut(self, router: NetworkNamespace | None = None) -> None:
        """Silently drop all that a line carries: by default the fibre, or that of `lte` or `router2`."""
        # The LAN's own frames pass the forward hook too where br_netfilter is loaded.
        (router or self.router).run("nft", f'{CUT}\nadd rule inet cut through iifname != "out" oifname != "out" accept')

    def restore(self, router: NetworkNamespace | None = None) -> None:
        (router or self.router).run("nft", "add table inet cut; delete table inet cut")

    def _add_router(self, name: str, source: str, rtt_ms: int) -> NetworkNamespace:
        """A NAT router with a line of its own, on which it has the address `source`."""
        router = self.enter_context(closing(NetworkNamespace(name)))
        router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        self._add_long_link(name, router, Line(rtt_ms))
        ip(self.internet, f"address add {first_hop(source)}/30 dev {name}")
        ip(router, "link set lo up", f"address add {source}/30 dev out")
        ip(router, f"route add default via {first_hop(source)} metric 1")
        router.run("nft", MASQUERADE)
        return router

    def _switch_of(self, name: str, address: str) -> tuple[NetworkNamespace, str]:
        return (self.router2, "lan") if name in self.elsewhere else super()._switch_of(name, address)

    def _connect(self, host: NetworkNamespace | SystemdMachine, address: str) -> None:
        super()._connect(host, address)
        if host.name == OTHER_DEVICE:
            ip(host, "link set eth0 address 02:02:00:00:00:14")  # not the service's
        if host.name in self.on_lte - self.elsewhere:
            ip(host, f"route replace default via {LTE_ROUTER}")


def counted_packets(host: NetworkNamespace | SystemdMachine, family: str, table: str, counter: str) -> int:
    listed = json.loads(host.run("nft", "-j", "list", "counter", family, table, counter))
    return listed["nftables"][-1]["counter"]["packets"]
