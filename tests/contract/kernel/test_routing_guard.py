"""A host on which the agent turns forwarding on routes for bgplb and for guests, but not for its neighbours."""

import asyncio
import socket
from contextlib import ExitStack, suppress
from functools import partial
from ipaddress import ip_network
from types import SimpleNamespace

import pytest

from dataplane.errors import DataplaneError
from dataplane.host.namespace import in_namespace
from dataplane.host.sysctl import FORWARDING, Sysctls, SysctlStore
from dataplane.kernel import LinuxKernel
from dataplane.model import KernelState
from dataplane.netlink.netlink import Netlink
from dataplane.nft.routing_guard import TABLE, GuardTable, OwnTraffic
from dataplane.nft.table import Nft
from fsm.records.forwarding import Forward
from fsm.records.outbound import SourceNat
from orchestrator.agent import routing_guard
from orchestrator.agent.controller import DesiredState, merge_desired
from orchestrator.agent.problems import Problems
from orchestrator.agent.reconciler import Reconciler
from orchestrator.agent.routing_guard import MAX_PAIRS, RoutingGuard, backstop
from orchestrator.client.errors import BgplbError
from orchestrator.gateway.own_traffic import own_traffic
from orchestrator.migrations.open_routing import TRIAL_MS
from orchestrator.process.store_identity import STORE_STATE
from orchestrator.site import routing
from tests.support.kernel.namespaces import inside, need, shell, socket_in
from tests.support.kernel.refusing_nft import refusing_nft

pytestmark = [pytest.mark.slow, pytest.mark.root]

QUIET = "sysctl -q net.ipv4.ip_forward=0 net.ipv6.conf.default.accept_dad=0 net.ipv4.conf.all.rp_filter=2"
FAR = {4: "198.51.100.1", 6: "2001:db8:51::1"}
"""An address on the internet. The neighbour `eth0` is the home router, and has it."""


class Site:
    """A host whose neighbours are named after its interfaces. The host is number 1 on each subnet, and they are 2."""

    def __init__(self, make_namespace, folder, version):
        self._make_namespace, self.folder, self.version = make_namespace, folder, version
        self.host, self.peers, self.now_ms, self.own = make_namespace(), {}, 0, OwnTraffic("eth0")
        self.stack, self.kernel = ExitStack(), None
        self.ip, self.family = f"ip -{version}", socket.AF_INET if version == 4 else socket.AF_INET6
        shell(self.host, QUIET)
        self.add("eth0", f"{self.ip} route add default via {self.address(0)}")
        shell(self.peers["eth0"], f"ip address add {FAR[version]} dev lo")

    def address(self, subnet, host=2):
        subnet = list(self.peers).index(subnet) if isinstance(subnet, str) else subnet
        return f"192.168.{subnet}.{host}" if self.version == 4 else f"fd00:{subnet + 1}::{host}"

    def _assign(self, subnet, host, device):
        length = "24" if self.version == 4 else "64 nodad"
        return f"ip address add {self.address(subnet, host)}/{length} dev {device}; ip link set {device} up"

    def add(self, name, then="", port=""):
        """Connect a neighbour to the new interface `name`. With a `port`, that is a bridge."""
        peer = self.peers[name] = self._make_namespace()
        link = f"ip link add {port or name} type veth peer name eth0 netns {peer}"
        if port:
            link += f"; ip link add {name} type bridge; ip link set {port} up master {name}"
        shell(peer, QUIET)
        shell(self.host, f"{link}; {self._assign(name, 1, name)}\n{then}")
        shell(peer, f"{self._assign(name, 2, 'eth0')}; {self.ip} route add default via {self.address(name, 1)}")
        self._await_link(peer, name)

    def add_tunnel(self):
        self.add("lb-e0", "ip link set lb-e0 alias bgplb:edge")

    def add_beside(self, name, bridge, port):
        """Connect a second neighbour, number 3, to the subnet of a bridge."""
        peer = self.peers[name] = self._make_namespace()
        shell(peer, QUIET)
        shell(self.host, f"ip link add {port} up master {bridge} type veth peer name eth0 netns {peer}")
        shell(peer, f"{self._assign(bridge, 3, 'eth0')}; {self.ip} route add default via {self.address(bridge, 1)}")
        self._await_link(peer, bridge)

    def _await_link(self, peer, name):
        assert self._arrives(peer, self.address(name, 1), self.host, 5.0), name

    def _socket(self, namespace):
        return self.stack.enter_context(socket_in(namespace, self.family, socket.SOCK_DGRAM))

    def _arrives(self, sender, address, receiver, within_s, source=None):
        server, client = self._socket(receiver), self._socket(sender)
        server.bind((address if address in FAR.values() else "", 0))
        client.bind((source or "", 0))
        client.sendto(b"?", (address, server.getsockname()[1]))
        server.settimeout(within_s)
        with suppress(TimeoutError):
            self.reply = partial(server.sendto, b"!", server.recvfrom(9)[1])
            self.client = client
            return True
        return False

    def passes(self, sender, receiver, address=None, source=None):
        return self._arrives(self.peers[sender], address or self.address(receiver), self.peers[receiver], 5.0, source)

    def is_dropped(self, sender, receiver, address=None):
        return not self._arrives(self.peers[sender], address or self.address(receiver), self.peers[receiver], 0.1)

    def is_answered(self, sender, receiver, address=None):
        assert self.passes(sender, receiver, address)
        self.reply()
        self.client.settimeout(5)
        return self.client.recv(9) == b"!"

    def set_forwarding(self, value):
        Sysctls(self.host).write(FORWARDING[self.version], str(value))

    def configure(self, text):
        (self.folder / "etc/sysctl.d").mkdir(parents=True, exist_ok=True)
        (self.folder / "etc/sysctl.d/router.conf").write_text(text)

    async def start(self):
        """Start an agent that needs forwarding, and let it make two passes."""
        await self.stop()
        sysctls = Sysctls(self.host, SysctlStore(self.folder / "sysctls.json"))
        self.kernel = LinuxKernel(Netlink(self.host), Nft(self.host), sysctls)
        host = await self.kernel.netlink.read(())
        tunnels = (
            frozenset(x for x in host.links if x.ours),
            frozenset(x for x in host.addresses if x.device == "lb-e0"),
        )
        pools = DesiredState(KernelState(*tunnels, sysctls={FORWARDING[self.version]: "1"}))

        def desired():
            return merge_desired({"pools": pools, "guard": self.guard.desired_state()})[0]

        def log(*_, **__):
            pass

        reconciler = Reconciler(self.kernel, asyncio.Lock(), desired, log)
        self.runtime = SimpleNamespace(kernel=self.kernel, reconciler=reconciler, problems=Problems(log), log=log)
        config = SimpleNamespace(state_dir=self.folder, wireguard=SimpleNamespace(interface_prefix="lb-"))
        table = GuardTable(self.host)
        self.guard = RoutingGuard(self.runtime, config, table, lambda: self.now_ms, lambda: self.own, self.folder)
        await self.guard.setup()
        await self.reconcile()
        (self.folder / STORE_STATE).touch()

    async def reconcile(self):
        for _ in range(2):
            await self.guard.prepare()
            await self.guard.check(await self.runtime.reconciler.converge())
        assert not self.runtime.problems.messages()

    async def reboot(self, forwarding=0):
        """`forwarding` is 1 if another program turns it on before the agent starts."""
        shell(self.host, f"nft flush ruleset; {self.ip} rule flush protocol 77")
        self.set_forwarding(forwarding)
        await self.start()

    async def upgrade(self):
        """Start on a host whose agent had turned forwarding on without a guard."""
        Sysctls(self.host, SysctlStore(self.folder / "sysctls.json")).write(FORWARDING[self.version], "1")
        (self.folder / STORE_STATE).touch()
        await self.start()

    def command(self, monkeypatch, *, enabled):
        monkeypatch.setattr(routing, "_state_dir", lambda _: self.folder)
        routing.set_routing(SimpleNamespace(etc=None, report=print), enabled=enabled, root=self.folder)

    async def stop(self):
        if self.kernel is not None:
            await self.kernel.close()


@pytest.fixture(params=[4, 6])
async def site(request, make_namespace, tmp_path, monkeypatch):
    need("nft")
    site = Site(make_namespace, tmp_path, request.param)
    monkeypatch.setattr(routing_guard.usage, "conntrack", lambda: SimpleNamespace(entries=1))
    with site.stack:
        yield site
    await site.stop()


async def test_a_hotspot_that_is_started_later_reaches_the_lan_and_the_internet(site):
    await site.start()
    site.add("wlan0")
    site.add("eth1")
    await site.reconcile()
    assert site.is_dropped("wlan0", "eth0", FAR[site.version])
    shell(site.host, "ip address add 10.42.0.1/24 dev wlan0")
    await site.reconcile()
    assert site.is_answered("wlan0", "eth0", FAR[site.version]) and site.is_answered("wlan0", "eth0")
    assert site.is_dropped("eth1", "eth0", FAR[site.version])


async def test_neighbours_are_not_routed_whenever_their_card_was_added(site):
    site.add("eth1")
    site.add_tunnel()
    await site.start()
    site.add("enp3s0")  # the agent has not seen it
    assert site.is_answered("lb-e0", "eth0")
    assert site.is_answered("lb-e0", "eth1")
    for sender, receiver in (("eth1", "eth0"), ("eth0", "eth1"), ("enp3s0", "eth0"), ("eth0", "enp3s0")):
        assert site.is_dropped(sender, receiver), sender
    assert site.is_dropped("eth1", "eth0", FAR[site.version])
    assert "bgplb" in shell(site.host, "nft list tables")
    await site.reboot()
    assert site.is_dropped("enp3s0", "eth0", FAR[site.version])


async def test_subnets_stay_apart_through_a_flush_and_the_table_returns(site):
    site.add("eth1")
    site.add_tunnel()
    pool, client = site.address("eth1", 77), site.address("eth1", 78)
    shell(site.peers["lb-e0"], f"ip address add {pool} dev lo; ip address add {client} dev lo")
    shell(site.host, f"ip route add {pool} via {site.address('lb-e0')}")
    await site.start()
    shell(site.host, "nft flush ruleset")
    assert site.is_dropped("eth1", "eth0")
    assert site.is_dropped("eth0", "eth1")
    assert site.passes("eth0", "lb-e0", pool), "a pool within a subnet"
    assert site.passes("lb-e0", "eth0", source=client), "a tunnel's client from within a subnet"
    await site.reconcile()
    assert site.is_dropped("eth1", "eth0", FAR[site.version])


async def test_a_host_with_one_leg_neither_hairpins_nor_redirects_but_serves_its_routed_hosts(site):
    site.add("br0", port="eth1")
    site.add_beside("nas", "br0", "eth2")
    far, router, nas = site.address(9, 9), site.peers["br0"], site.address("br0", 3)
    shell(router, f"ip address add {far} dev lo")
    shell(site.host, f"ip route add {far} via {site.address('br0')}")
    counter = "icmp type redirect" if site.version == 4 else "icmpv6 type nd-redirect"
    shell(
        site.peers["nas"],
        f"nft 'table inet t {{ chain c {{ type filter hook input priority 0; {counter} counter; }}; }}'",
    )
    site.own = OwnTraffic("br0")
    await site.start()
    assert site.is_dropped("nas", "br0", far)
    assert "packets 0 " in shell(site.peers["nas"], "nft list ruleset")
    inside(site.host, "sysctl", "net.bridge.bridge-nf-call-iptables=1", "net.bridge.bridge-nf-call-ip6tables=1")
    assert site.is_answered("nas", "br0"), "the bridge still switches"
    site.own = OwnTraffic("br0", hosts=frozenset({nas}))
    await site.reconcile()
    assert site.passes("nas", "br0", far)
    assert site.is_dropped("nas", "eth0")
    site.own = OwnTraffic("br0", pools=frozenset({far}))
    await site.reconcile()
    assert site.passes("nas", "br0", far)


async def test_guests_that_come_later_work_at_once_and_after_a_boot(site):
    await site.start()
    site.add("docker0", port="veth1a2b")
    site.add("virbr0", port="vnet0")
    site.add("cali0123")
    site.add("eth1")
    ip, container = "ip" if site.version == 4 else "ip6", site.address("docker0")
    published = f"{ip} daddr {site.address('eth0', 1)} udp dport != 0 dnat {ip} to {container}"
    for _ in range(2):
        shell(
            site.host, f"nft 'table inet d {{ chain c {{ type nat hook prerouting priority -100; {published}; }}; }}'"
        )
        for guest in ("docker0", "virbr0", "cali0123"):
            assert site.is_answered(guest, "eth0", FAR[site.version]), guest
        assert site.passes("eth0", "virbr0")
        assert site.is_answered("eth0", "docker0", site.address("eth0", 1))
        assert site.is_dropped("eth0", "docker0"), "a port that is not published"
        assert site.is_dropped("eth1", "eth0")
        await site.reboot(forwarding=1)


@pytest.mark.parametrize("is_older", [False, True])
async def test_a_vpn_is_routed_unless_it_did_without_forwarding_before(site, is_older):
    def add_vpn():
        site.add("eth9")
        ends = (site.host, "eth9", 1), (site.peers["eth9"], "eth0", 2)
        site.peers["vpn0"] = site.peers["eth9"]
        for namespace, device, number in ends:
            remote = site.address("eth9", 3 - number)
            shell(namespace, f"ip link add vpn0 type vxlan id 1 remote {remote} dev {device} dstport 4789")
            shell(namespace, site._assign("vpn0", number, "vpn0"))
        shell(site.peers["vpn0"], f"{site.ip} route replace default via {site.address('vpn0', 1)}")
        site._await_link(site.peers["vpn0"], "vpn0")

    if is_older:
        add_vpn()
    await site.start()
    if not is_older:
        add_vpn()
    for _ in range(2):
        assert site.is_dropped("vpn0", "eth0") if is_older else site.is_answered("vpn0", "eth0")
        await site.reboot()


async def test_translated_packets_pass_but_not_from_another_network_to_a_pool(site):
    site.add("eth1")
    site.add("cni0", port="veth1")
    ip, pool, service = "ip" if site.version == 4 else "ip6", site.address(8), site.address(9)
    rule = f"{ip} daddr {{ {pool}, {service} }} dnat {ip} to {site.address('eth0')}"
    shell(site.host, f"nft 'table inet k {{ chain c {{ type nat hook prerouting priority -100; {rule}; }}; }}'")
    site.own = OwnTraffic("eth0", frozenset({pool}))
    await site.start()
    assert site.is_answered("eth1", "eth0", service)
    assert site.is_dropped("eth1", "eth0", pool)


async def test_the_operator_can_make_the_host_a_router(site, monkeypatch):
    site.add("eth1")
    await site.start()
    site.configure(f"{FORWARDING[site.version]} = 1")
    await site.reconcile()
    assert site.is_answered("eth1", "eth0")
    assert shell(site.host, "nft list tables") == ""
    with pytest.raises(BgplbError, match=FORWARDING[site.version]):
        site.command(monkeypatch, enabled=False)
    site.configure("")
    await site.reconcile()
    assert site.is_dropped("eth1", "eth0")
    site.command(monkeypatch, enabled=True)
    await site.reconcile()
    assert site.is_answered("eth1", "eth0")


@pytest.mark.parametrize("has_docker", [False, True])
async def test_a_host_that_forwarded_before_is_left_alone(site, has_docker):
    site.add("eth1")
    shell(site.host, "ip link add docker0 type bridge" if has_docker else "")
    site.set_forwarding(1)
    await site.start()
    assert shell(site.host, "nft list tables") == ""
    await site.reboot()  # the agent is first, so Docker will not close the host
    assert site.is_dropped("eth1", "eth0") if has_docker else site.is_answered("eth1", "eth0")


async def test_an_upgraded_host_that_nobody_routes_through_is_guarded_after_its_trial(site):
    site.add("eth1")
    site.add_tunnel()
    await site.upgrade()
    assert site.is_answered("lb-e0", "eth0")
    assert site.passes("eth0", "eth1", source=FAR[site.version]), "a scan from the internet"
    site.now_ms = TRIAL_MS
    await site.reconcile()
    assert site.is_dropped("eth1", "eth0")
    assert site.guard.warnings() == []


async def test_an_upgraded_router_keeps_routing_and_reports_it_until_the_command(site, monkeypatch):
    site.add("eth1")
    await site.upgrade()
    assert site.is_answered("eth1", "eth0")
    site.now_ms = TRIAL_MS
    await site.start()
    await site.reboot()
    assert site.is_answered("eth1", "eth0")
    (warning,) = site.guard.warnings()
    assert "bgplb firewall routing" in warning.fix
    site.command(monkeypatch, enabled=False)
    await site.reconcile()
    assert site.is_dropped("eth1", "eth0")
    assert site.guard.warnings() == []


async def test_forwarding_stays_off_without_the_table_which_needs_no_option(site, monkeypatch, tmp_path):
    site.add("eth1")
    with monkeypatch.context() as patch:
        refusing_nft(patch, tmp_path, "chain")
        with pytest.raises(DataplaneError, match=TABLE):
            await site.start()
    assert Sysctls(site.host).read([FORWARDING[site.version]]) == {FORWARDING[site.version]: "0"}
    refusing_nft(monkeypatch, tmp_path, "ipsec|ct st")
    await site.start()
    assert site.is_dropped("eth1", "eth0", FAR[site.version])


async def test_the_table_does_not_turn_conntrack_on(site, monkeypatch):
    def usage():
        with in_namespace(site.host):
            return SimpleNamespace(entries=int(Sysctls().read([name := "net.netfilter.nf_conntrack_count"])[name]))

    monkeypatch.setattr(routing_guard.usage, "conntrack", usage)
    site.add_tunnel()
    await site.start()
    assert site.is_answered("lb-e0", "eth0")
    assert usage().entries == 0


@pytest.mark.quick
def test_a_host_with_many_subnets_gets_no_policy_rules():
    def rules(count):
        return backstop({f"eth{n}": [ip_network(f"10.0.{n}.0/24")] for n in range(count)}, [4]).rules

    assert (len(rules(1)), len(rules(2)), len(rules(MAX_PAIRS))) == (0, 4, 0)


@pytest.mark.quick
def test_a_gateway_routes_for_its_outbound_hosts_and_those_that_see_their_clients():
    hidden, seen = (Forward("10.79.0.1", "tcp", n, n, f"192.168.1.{n}", n, masquerade=n == 20) for n in (20, 21))
    fields = {"forwards": (hidden, seen), "outbound": (SourceNat("192.168.1.22/32", "10.79.0.1"),)}
    pool = SimpleNamespace(prefixes=("10.79.0.1/32",), floating_addresses=("192.168.1.240",), **fields)
    assert own_traffic({"web": pool}, "eth0") == OwnTraffic(
        "eth0", frozenset({"10.79.0.1/32", "192.168.1.240"}), frozenset({"192.168.1.21", "192.168.1.22/32"})
    )
