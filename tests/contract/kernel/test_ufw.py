"""The real ufw and iptables, confined to the test's namespaces: the printed rules let clients in."""

import asyncio
import shlex
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from dataplane.firewall import host_firewall
from dataplane.firewall.host_rules import missing_rules
from dataplane.host.namespace import in_namespace
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.monitor.path.layout import Port
from orchestrator.site.environment import SetupEnv
from orchestrator.site.setup.firewall_rules import check_firewall
from tests.contract.kernel.forward_path import SERVICES, forward_path
from tests.support.kernel.docker_gateway import DOCKER
from tests.support.pinned import unavailable
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.root]


@pytest.fixture(autouse=True)
def ufw():
    if not shutil.which("ufw"):
        unavailable("needs ufw")


@pytest.mark.parametrize(
    ("host", "peer", "tunnel", "address"),
    [("edge", "gateway", "bgplb-g0", "10.77.0.1"), ("gateway", "edge", "bgplb-e0", "10.77.0.2")],
)
async def test_the_rules_printed_for_ufw_serve_clients(make_namespace, tmp_path, host, peer, tunnel, address):
    settings = shutil.copytree("/etc/ufw", tmp_path / "ufw")
    (settings / "sysctl.conf").write_text("")
    async with forward_path(make_namespace) as site:

        def confined(script):
            mounts = f"mount --bind {settings} /etc/ufw; mount -t tmpfs none /run"
            site.run(host, f"unshare --mount sh -ec {shlex.quote(f'{mounts}; {script}')}")

        ports = Port("BGP", "tcp", 1179, tunnel, address), Port("WireGuard", "udp", 51820), Port("open", "udp", 6001)
        site.layouts[host] = replace(site.layouts[host], ports=ports)
        site.listen(host, 1179)
        confined("ufw --force reset; ufw limit 22/tcp; ufw allow 6000:6010/udp; ufw --force enable")
        assert site.connect() == site.connect([address], [1179], host=peer) == 0
        faults = await site.faults(host)
        assert [(fault.kind, fault.certain) for fault in faults] == 2 * [("closed", False)] + 2 * [("dropped", True)]
        confined("; ".join(dict.fromkeys(fault.fix for fault in faults)))
        assert await site.faults(host, lambda: site.connect(ports=range(20, 30))) == ()
        await site.served()
        await eventually(lambda: site.connect([address], [1179], host=peer), "the BGP port is open", 30)

        confined("ufw route prepend deny to any port 7005 proto udp")
        exposed = {
            "edge": {"mappings": (PortMapping("", "udp", 7000, 7010, SERVICES[0]),)},
            "gateway": {
                "forwards": (Forward(SERVICES[0], "udp", 1, 12, address, 6000),),
                "own_addresses": frozenset({address}),
            },
        }
        site.layouts[host] = replace(site.layouts[host], **exposed[host])
        (fault,) = await site.faults(host)
        assert fault.certain and ("7005/udp" if host == "edge" else "6000-6011/udp") in fault.detail
        if host == "gateway":
            confined(fault.fix)
            assert await site.faults(host) == ()


@pytest.mark.parametrize("host", ["edge", "gateway"])
async def test_the_rules_printed_for_dockers_chains_serve_clients(make_namespace, host):
    async with forward_path(make_namespace) as site:
        site.run(host, DOCKER)
        assert site.connect(SERVICES[:1]) == 0
        (fault,) = await site.faults(host)
        assert (fault.prefixes, fault.certain) == (("0.0.0.0/0",), host == "edge")
        assert "-I DOCKER-USER" in fault.fix
        site.run(host, fault.fix)
        assert await site.faults(host) == ()
        await site.served()


@pytest.mark.parametrize("manager", ["ufw", "Docker"])
async def test_a_container_opens_and_closes_the_firewall_without_its_manager(make_namespace, tmp_path, manager):
    settings = shutil.copytree("/etc/ufw", tmp_path / "ufw")
    (settings / "sysctl.conf").write_text("")
    script = f"mount --bind {settings} /etc/ufw; mount -t tmpfs none /run; ufw --force enable"
    async with forward_path(make_namespace) as site:
        site.run("gateway", DOCKER if manager == "Docker" else f"unshare --mount sh -ec {shlex.quote(script)}")
        namespace = site.hosts["gateway"]
        for _ in range(2):
            assert site.connect(SERVICES[:1]) == 0
            added, manual = await host_firewall.open_in_kernel(tmp_path, [host_firewall.BFD], namespace)
            assert added and not manual
            assert await host_firewall.open_in_kernel(tmp_path, [host_firewall.BFD], namespace) == ([], [])
            await site.served()
            assert await host_firewall.close(tmp_path, namespace) == []
            assert (
                missing_rules(await host_firewall.list_ruleset(namespace), [host_firewall.BFD], has_ufw=False) == added
            )


@pytest.mark.skipif(not Path("/proc/net/ip_tables_names").exists(), reason="the kernel lacks iptables-legacy")
async def test_setup_prints_the_commands_that_open_iptables_legacy(make_namespace, tmp_path):
    def printed_commands():
        printed = []
        env = SetupEnv(etc=tmp_path, report=printed.append, progress=print)
        with in_namespace(site.hosts["gateway"]):
            asyncio.run(check_firewall(env, [host_firewall.BFD], add=False))
        return [line for text in printed for line in text.splitlines()[1:]]

    async with forward_path(make_namespace) as site:
        assert await asyncio.to_thread(printed_commands) == []
        site.run("gateway", DOCKER.replace("iptables", "iptables-legacy"))
        assert site.connect(SERVICES[:1]) == 0
        site.run("gateway", "\n".join(await asyncio.to_thread(printed_commands)))
        await site.served()
        site.run("gateway", "iptables-legacy -C INPUT -i bgplb-+ -p udp --dport 3784 -j ACCEPT")
