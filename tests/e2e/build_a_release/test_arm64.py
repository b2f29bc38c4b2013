"""The arm64 packages and image on Debian's kernel with 16 KiB pages, in emulation. The tests run in order.

The server and two gateways are containers with systemd in one guest, which is also their router and NAT. The timers are
those of `bgplb init`, on a clock that counts instructions. The console's log is build/vm-arm64.log.
"""

import json
import shlex
import shutil
import subprocess
import sys
import tarfile
from contextlib import closing

import pytest
from bgplb_lab.standard import DISTRIBUTION_SYSCTLS

from tests.e2e.build_a_release.arm64_guest import PROGRAMS, Guest, unpack_debian
from tests.support.daemons.box import need
from tests.support.host_step import HIDDEN
from tests.support.internals import RELEASE
from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit
from tests.support.repository.sources import REPOSITORY
from tests.support.sites import built
from tests.support.sites.home_site import CLIENT, GATEWAYS, GREET, PUBLIC, SERVER, SERVICE, first_hop
from tests.support.sites.quick_start import join_command
from tests.support.sites.systemd_machine import BOOT, NAMESPACES

pytestmark = [pytest.mark.vm, pytest.mark.root, pytest.mark.timeout(3600)]

ADDRESSES = {SERVER: PUBLIC, "gw-a": "192.168.1.11", "gw-b": "192.168.1.12", "service": SERVICE, "client": CLIENT}
BRIDGES = {first_hop(PUBLIC): "cloud", first_hop(SERVICE): "lan", first_hop(CLIENT): "clients"}
UNITS = {SERVER: ("etcd", "orchestrator", "edge-agent", "bird"), **dict.fromkeys(GATEWAYS, ("node-agent", "bird"))}
NAT = "table ip nat { chain out { type nat hook postrouting priority 100; iifname lan oifname cloud masquerade; }; }"
FETCH = f"timeout 3 busybox nc {PUBLIC} 443 | grep service"


def retry(command):
    """A script that repeats `command` until it succeeds, for up to a minute of the guest's time."""
    return f"timeout 60 sh -c {shlex.quote(f'until {command}; do sleep 1; done')} 2>/dev/null"


class Arm64Site(Guest):
    def on(self, host, script):
        return self.run(f"nsenter --all --target $(cat /run/{host}.pid) sh -ec {shlex.quote(script)}")

    def start_hosts(self):
        self.run(f"echo 1 >/proc/sys/net/ipv4/ip_forward; nft '{NAT}'")
        for address, bridge in BRIDGES.items():
            self.run(f"ip link add {bridge} up address 02:00:00:00:00:01 type bridge")
            self.run(f"ip address add {address}/24 dev {bridge}")
        self._start("client", "sleep infinity")
        self._start("service", f"python3 -ISc {shlex.quote(GREET)} service 443")
        for name in UNITS:
            files = {"/etc/hostname": name, "/etc/hosts": f"127.0.0.1 localhost {name}\n"}
            spec = {"root": f"/run/{name}", "debian": "/", "files": files, "modes": {}, "sysctls": DISTRIBUTION_SYSCTLS}
            self.run(f"mkdir /run/{name}; printf %s {shlex.quote(json.dumps(spec))} >/run/{name}.json")
            self._start(name, f"python3 -IS /boot.py /run/{name}.json")
            self.run(retry(f"grep -x systemd /proc/$(cat /run/{name}.pid)/comm"))
            self.on(name, retry("systemctl --quiet is-active basic.target"))

    def _start(self, name, command):
        """Run `command` as PID 1 of a new host, and connect that."""
        address, router = ADDRESSES[name], first_hop(ADDRESSES[name])
        self.run(f"""mkdir /sys/fs/cgroup/{name}; echo $$ >/sys/fs/cgroup/{name}/cgroup.procs
            unshare {" ".join(NAMESPACES)} {command} &
            until pid=$(grep . /proc/$!/task/$!/children); do kill -0 $!; sleep 0.1; done
            echo $pid >/run/{name}.pid
            ip link add {name} up master {BRIDGES[router]} type veth peer eth0 netns $pid
            nsenter --net --target $pid sh -ec 'ip link set lo up; ip link set eth0 up
                ip address add {address}/24 dev eth0; ip route add default via {router}'""")

    def pool(self):
        (pool,) = json.loads(self.on(SERVER, "bgplb status -o json 2>/dev/null || true"))["pools"]
        return pool


def unpack_image(archive, target):
    target.mkdir()
    with tarfile.open(archive) as image:
        for layer in json.load(image.extractfile("manifest.json"))[0]["Layers"]:
            subprocess.run(["tar", "-xzC", target], input=image.extractfile(layer).read(), check=True)


def build(root, folder):
    """Fill `root` with Debian, the packages and the image's files, and return the kernel."""
    with outside_time_limit():
        kernel = unpack_debian(root, folder)
        command = [sys.executable, REPOSITORY / "deploy/image/build.py", "--arch=arm64", folder / "image.tar"]
        subprocess.run(command, timeout=BUILD_TIMEOUT_S, check=True)
    unpack_image(folder / "image.tar", root / "image")
    built.build(REPOSITORY, "--arch=arm64", str(root / "packages"))
    shutil.copy(BOOT, root)
    return kernel


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    need(*PROGRAMS)
    folder = tmp_path_factory.mktemp("arm64")
    with closing(
        Arm64Site(build(folder / "root", folder), folder / "root", REPOSITORY / "build/vm-arm64.log")
    ) as guest:
        guest.wait_for_boot()
        shutil.rmtree(folder)
        assert guest.run("uname -m; getconf PAGESIZE").split() == ["aarch64", "16384"]
        yield guest


@pytest.fixture(scope="module")
def site(guest):
    guest.run("dpkg --install /packages/bgplb_*.deb")  # once, in the root that the hosts share
    guest.start_hosts()
    guest.on(SERVER, "dpkg --install /packages/server/bgplb-*.deb")
    join = join_command(guest.on(SERVER, "bgplb init --open-firewall"))
    for name in GATEWAYS:
        guest.on(name, f"dpkg --install /packages/gateway/bgplb-*.deb; {join} --open-firewall")
    guest.on(SERVER, f"bgplb expose 443/tcp --to {SERVICE}:443 {HIDDEN}")
    guest.on(SERVER, "bgplb status --wait 100")
    return guest


def test_the_command_of_the_image_runs(guest):
    assert RELEASE in guest.run("chroot /image /usr/bin/bgplb version")


def test_the_daemons_run_under_their_units_with_kernel_wireguard(site):
    for name, units in UNITS.items():
        for unit in units:
            state = site.on(name, f"systemctl show --property=SubState,NRestarts bgplb-{unit}")
            assert set(state.split()) == {"SubState=running", "NRestarts=0"}, site.on(name, "journalctl -n 60 | cat")
        tunnels = site.on(name, "ip -oneline link show type wireguard").splitlines()
        assert len(tunnels) == (len(GATEWAYS) if name == SERVER else 1)


def test_a_client_is_served_before_and_after_a_power_cut_of_the_owner(site):
    before = site.pool()
    (standby,) = set(GATEWAYS) - {owner := before["owner"]}
    assert site.on("client", FETCH) == f"service {ADDRESSES[owner]}"
    site.run(f"ip link delete {owner}; echo 1 >/sys/fs/cgroup/{owner}/cgroup.kill")
    assert site.on("client", retry(FETCH)) == f"service {ADDRESSES[standby]}"
    for _ in range(20):  # the edge moves the traffic before the leader records it
        if (after := site.pool())["owner"] == standby:
            break
    assert after["owner"] == standby
    assert after["epoch"] > before["epoch"]
