"""A program for the guest kernel that runs a compute node as the chart's pod does, with its command and capabilities.

python -m tests.e2e.send_egress.compute_pod

That kernel cannot run a kubelet, so the lab's init restarts the process, and this program writes its files.
"""

import json
import sys
from collections.abc import Callable
from dataclasses import replace

import yaml
from bgplb_lab import minimal, standard
from bgplb_lab.demo import running_lab
from bgplb_lab.egress import tenants
from bgplb_lab.egress.demo import SETTLE_TIMEOUT_S, DemoRunner
from bgplb_lab.errors import LabError
from bgplb_lab.faults.services import is_stopped
from bgplb_lab.lab import Lab
from bgplb_lab.topology import LOCAL_PROGRAMS, Host, Profile, Service

from tests.e2e.send_egress.upgrading import print_line
from tests.support.waiting import until

NODE, TENANT, POD = "node-2", "tenant-3", "node-agent"
START = """
mkdir -p /run/host/run /run/host/var/lib/bgplb /run/host/proc/sys/net
mount --bind /proc/sys/net /run/host/proc/sys/net
mount --bind -o ro /proc/sys /proc/sys
for family in -4 -6; do ip $family route replace unreachable default table 1001 metric 4278198272; done
exec setpriv --no-new-privs --bounding-set=-all,+net_admin,+net_raw,+sys_admin "$@"
"""
RUN = "node-agent pod run /etc/bgplb/shared.yaml --per-node=/etc/bgplb/per-node.yaml --compute --host=/run/host"
CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 1)"
READY = r"""
import socket
server = socket.create_connection(("127.0.0.1", 9179), 3)
server.sendall(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
print(server.makefile().read())
"""


def as_pod(host: Host) -> Host:
    config = yaml.safe_load(host.files["bgplb/node-agent.yaml"])
    own = {name: config["egress"].pop(name) for name in ("locator", "tenants")}
    shared = {"etcd": config["etcd"] | dict.fromkeys(("ca", "cert", "key")), "egress": config["egress"]}
    files = {"bgplb/shared.yaml": json.dumps(shared), "bgplb/per-node.yaml": json.dumps({NODE: {"egress": own}})}
    command = (LOCAL_PROGRAMS.bgplb, *RUN.split(), f"--node={NODE}", f"--address={host.management}")
    pod = Service(POD, ("unshare", "--mount", "sh", "-ec", START, "sh", *command))
    services = tuple(pod if each.name == POD else each for each in host.services)
    return replace(host, files=host.files | files, services=services)


def main() -> None:
    topology = tenants.with_tenants(standard.topology(standard.Options(profile=Profile.WAN)))
    topology = replace(topology, machines=topology.machines | {NODE: as_pod(topology.machines[NODE])})
    lab = Lab("pod", print_line, minimal.single_replica(topology))
    own = json.loads(lab.host(NODE).files["bgplb/per-node.yaml"])[NODE]["egress"]

    def reach(what: str, condition: Callable[[], bool]) -> None:
        until(condition, what, SETTLE_TIMEOUT_S, 0.5)
        print_line(what)

    def write(**changes: object) -> None:
        lab.path_in(NODE, "/etc/bgplb/per-node.yaml").write_text(json.dumps({NODE: {"egress": own | changes}}))

    def online() -> bool:
        try:
            for address in (tenants.SERVER, tenants.SERVER_IPV6):
                lab.run_on(TENANT, sys.executable, "-I", "-S", "-c", CONNECT, address, str(tenants.PORT))
        except LabError:
            return False
        return True

    def ready() -> str:
        try:
            return lab.run_on(NODE, sys.executable, "-I", "-S", "-c", READY)
        except LabError:
            return ""

    def starts() -> int:
        return (lab.log_folder(NODE) / f"{POD}.log").read_text().count('"started"')

    with running_lab(lab):
        DemoRunner(lab, print_line).wait_settled()
        reach("the pod is ready and its tenant online", lambda: " 200 " in ready() and online())
        reach("the probes' interface", lambda: "probe-bgplb" in lab.run_on(NODE, "ip", "link"))
        at_boot = lab.path_in(NODE, "/run/host/var/lib/bgplb/tenant-routes")
        write(tenants=own["tenants"] * 2)
        reach("an invalid list is reported", lambda: "egress.tenants[2].table" in ready())
        assert online() and at_boot.read_text().count("table 1002 ") == 2
        write(tenants=[])
        reach("the tenant is offline", lambda: "seg6" not in lab.run_on(NODE, "ip", "route", "show", "table", "1001"))
        assert "unreachable default proto 77" in lab.run_on(NODE, "ip", "route", "show", "table", "1001")
        lab.run_on(NODE, "ip", "link", "set", "tenant1", "down")
        reach(
            "the tenants are removed",
            lambda: "proto 77" not in lab.run_on(NODE, "ip", "route", "show", "table", "1001"),
        )
        reach("the probes have stopped", lambda: "probe-bgplb" not in lab.run_on(NODE, "ip", "link"))
        assert "4278198272" in lab.run_on(NODE, "ip", "route", "show", "table", "1001") and not online()
        assert at_boot.read_text() == ""
        lab.ip_batch(NODE, ["link set tenant1 up", "addr replace fd00::1/64 dev tenant1 nodad"])
        write()
        reach("the tenants are back", lambda: " 200 " in ready() and online())
        reach("the probes are back", lambda: "probe-bgplb" in lab.run_on(NODE, "ip", "link"))
        (pid,) = (each["pid"] for each in lab.command(NODE, {"cmd": "status"})["services"] if each["name"] == POD)
        assert " nsfs " not in lab.run_on(NODE, "cat", f"/proc/{pid}/mountinfo"), "AppArmor forbids mounts"
        assert starts() == 1
        write(mtu=tenants.FABRIC_MTU - 8)
        reach("another change restarts the agent", lambda: starts() == 2 and " 200 " in ready() and online())
        lab.command(NODE, {"cmd": "stop", "name": POD})
        reach("the pod has ended", lambda: bool(is_stopped(lab, NODE, POD)))
        assert online() and "unreachable default proto 77" in lab.run_on(NODE, "ip", "route", "show", "table", "1002")


if __name__ == "__main__":
    main()
