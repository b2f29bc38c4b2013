"""Two gateway pods on one node, each in its own PID namespace, while packets cross the tunnel."""

import json
import os
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from dataplane.wireguard.keys import ensure_private_key
from fsm.records import NodePool
from orchestrator.config.pod import NodeFiles
from orchestrator.daemons import succession
from orchestrator.gateway.state import NodeState
from orchestrator.process.state_file import save
from tests.contract.daemons.pod_node import IN_POD, SHARED, enrol, node_in
from tests.support.agents.fakes import WEB, make_tunnel_config
from tests.support.daemons.box import BGPLB, PYTHON, Box, Daemon, need
from tests.support.pinned import pinned

pytestmark = [pytest.mark.root, pytest.mark.slow]

EDGE = """
import asyncio, pathlib, sys
from dataplane.netlink.netlink import Netlink
from dataplane.wireguard.port import PeerUpdate
from dataplane.wireguard.userspace import UserspaceWireGuard
async def main():
    wireguard = UserspaceWireGuard(Netlink(), None)
    await wireguard.ensure_device("edge", pathlib.Path(sys.argv[1]), int(sys.argv[2]), 1280, "bgplb:gw-a")
    await wireguard.update("edge", [PeerUpdate(sys.argv[3], frozenset({"0.0.0.0/0"}))])
asyncio.run(main())
"""
LONGEST_SILENCE = """
import signal, socket, sys, time
from dataplane.probe.icmp import checksum
sock, ended = socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_ICMP), []
signal.signal(signal.SIGTERM, lambda *_: ended.append(True))
sock.settimeout(0.02)
request, times = b"\\x08\\0" + checksum(b"\\x08" + bytes(7)).to_bytes(2) + bytes(4), []
while not ended:
    try:
        sock.sendto(request, (sys.argv[1], 0))
        if sock.recv(99)[20] == 0:
            times.append(time.monotonic())
            if len(times) == 1:
                print('{"event": "answered"}', flush=True)
        time.sleep(0.01)
    except OSError:
        continue
print(f'{{"event": "silence", "s": {max(b - a for a, b in zip(times, [*times[1:], time.monotonic()]))}}}')
"""


@dataclass
class Site:
    box: Box
    edge: Box
    node: NodeFiles
    probe_address: str

    def pod(self, name: str) -> Daemon:
        (etc := self.box.folder / name).mkdir()
        (shared := etc / "shared.yaml").write_text(json.dumps(SHARED))
        container = ("unshare", "--pid", "--mount-proc", "--fork", "--kill-child")
        limits = ("setpriv", "--no-new-privs", "--bounding-set=-all,+net_admin,+net_raw,+sys_admin,+sys_nice")
        words = ("run", str(shared), "--node=gw-a", "--address=10.10.0.11", f"--host={self.node.root}")
        return self.box.start(*container, *limits, PYTHON, "-c", IN_POD, str(etc), *words, name=name)

    def interfaces(self) -> str:
        return self.box.run("cat", "/sys/class/net/bgplb-e0/ifindex", "/sys/class/net/bgplb-p0/ifindex").stdout

    def pinger(self) -> Daemon:
        pinger = self.edge.start(PYTHON, "-c", LONGEST_SILENCE, self.probe_address)
        self.edge.wait(lambda: pinger.events("answered"), "the responder")
        return pinger


def children(pid: int) -> list[int]:
    return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def programs(pod: Daemon) -> set[str]:
    (first,) = children(pod.process.pid)
    return {Path(f"/proc/{pid}/comm").read_text().strip() for pid in children(first)}


def delete(pod: Daemon) -> None:
    os.kill(children(pod.process.pid)[0], signal.SIGTERM)


def longest_silence_s(pinger: Daemon) -> float:
    pinger.terminate()
    print(pinger.log.read_text())
    return float(pinger.events("silence")[0]["s"])


@pytest.fixture
def site(box: Box) -> Iterator[Site]:
    need("wireguard-go", "setpriv")
    (box.folder / "edge").mkdir()
    node, edge = node_in(box.folder), Box(box.folder / "edge")
    try:
        box.wire(edge, "10.10.0.11/24", "10.10.0.1/24")
        box.run("mount", "--bind", "/proc/sys/net", str(node.net_sysctls))
        box.run("mount", "--bind", f"{pinned('wireguard-go')}/wireguard-go", "/usr/bin/wireguard-go")
        enrol(node)
        edge_key, own_key = edge.folder / "key", ensure_private_key(node.state / "wireguard.key")
        base = make_tunnel_config("node", "gw-a", WEB)
        tunnel = replace(base.tunnels[0], public_key=ensure_private_key(edge_key).public, endpoint="10.10.0.1")
        base = replace(base, tunnels=(tunnel,), probe_interval_ms=300)
        save(node.state / "node.json", NodeState(base, {"web": NodePool(WEB, False, 3)}))
        edge.run(PYTHON, "-c", EDGE, str(edge_key), str(tunnel.port), own_key.public)
        edge.run("ip", "address", "add", f"{tunnel.edge_ipv4}/31", "dev", "edge")
        edge.run("ip", "route", "add", tunnel.probe_ipv4, "dev", "edge")
        yield Site(box, edge, node, tunnel.probe_ipv4)
    finally:
        edge.close()


def test_an_update_and_its_rollback_keep_the_tunnel_and_the_responder(site: Site) -> None:
    old = site.pod("old")
    pinger, before = site.pinger(), site.interfaces()
    new = site.pod("new")
    site.box.wait(lambda: new.events("started") and "wireguard-go" in programs(new), "the takeover")
    site.box.wait(lambda: not programs(old), "the end of the old pod's daemons")
    assert old.process.poll() is None, "the kubelet would start it again"
    delete(new)
    assert new.end() == 0
    site.box.wait(lambda: "wireguard-go" in programs(old), "the old pod's return")
    time.sleep(1)
    assert (site.interfaces(), longest_silence_s(pinger) < 2) == (before, True), old.log.read_text()


def test_a_deleted_pod_waits_for_a_successor_that_is_on_its_way(site: Site) -> None:
    old = site.pod("old")
    pinger, before = site.pinger(), site.interfaces()
    delete(old)
    site.box.run("mkdir", str(succession.ARRIVING))
    time.sleep(succession.NOTICE_S + 2)
    new = site.pod("new")
    assert old.end() == 0
    site.box.wait(lambda: "wireguard-go" in programs(new), "the new pod's tunnel")
    time.sleep(1)
    assert (site.interfaces(), longest_silence_s(pinger) < 2) == (before, True), new.log.read_text()
    began_s = time.monotonic()
    delete(new)
    assert (new.end(), time.monotonic() - began_s < succession.START_S) == (0, True), "none is on its way now"


def test_the_new_pods_bird_starts_when_the_old_one_has_ended(box: Box) -> None:
    def runs_bird(container: Daemon) -> bool:
        return Path(f"/proc/{container.process.pid}/comm").read_text() == "bird\n"

    need("bird")
    box.run("mkdir", "-p", "/run/bgplb/bird")
    box.run("tee", "/run/bgplb/bird/bird.conf", stdin="router id 127.0.0.1; protocol device {}")
    old = box.start(*BGPLB, "node-agent", "pod", "bird")
    box.wait(lambda: runs_bird(old), "the old BIRD")
    new = box.start(*BGPLB, "node-agent", "pod", "bird")
    box.wait(lambda: "bird.lock" in box.run("ls", "-l", f"/proc/{new.process.pid}/fd").stdout, "the wait")
    time.sleep(0.5)
    assert not runs_bird(new)
    old.terminate()
    box.wait(lambda: box.run("birdc", "-s", "/run/bgplb/bird.ctl", "show status", check=False).returncode == 0, "BIRD")
    assert runs_bird(new)


def test_the_old_pod_resumes_if_its_successor_is_killed(site: Site) -> None:
    old = site.pod("old")
    site.pinger().terminate()
    new = site.pod("new")
    site.box.wait(lambda: new.events("started") and not programs(old), "the takeover")
    os.kill(children(new.process.pid)[0], signal.SIGKILL)
    site.box.wait(lambda: "wireguard-go" in programs(old), "the old pod's return")
    site.pinger()
