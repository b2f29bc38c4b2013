"""`bgplb lab bench conntrack`: the CPU that conntrack sync needs per flow beside conntrackd, and a resync's duration.

```
client - gw-a -+- worker-1
               +- gw-b (receives from bgplb's sync process)
               +- gw-c (receives from conntrackd)
```

Both senders run on gw-a at once, so they see the same flows. There are no agents and no tunnels.
"""

import os
import signal
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from bgplb_lab import addresses, control, demo, recorders, report, standard
from bgplb_lab.addresses import GATEWAYS
from bgplb_lab.benchmarks import traffic
from bgplb_lab.benchmarks.traffic import SYNC_FOLDER, Json
from bgplb_lab.checks import Check
from bgplb_lab.errors import LabError
from bgplb_lab.faults.services import processes_in
from bgplb_lab.lab import Lab, new_lab_id
from bgplb_lab.topology import FABRIC, LAN, Host, Port, Role, Topology
from rich.table import Table

from dataplane.sync.control import CONFIG_FILE, SYSCTLS, SyncConfig
from dataplane.sync.mesh import TlsIdentity
from dataplane.wireguard.keys import ensure_private_key
from fsm.records import SyncPeer
from orchestrator.cli.verify.reports import JsonOption, KeepOption, NewIdOption, print_progress

CPU_TARGET, RESYNC_TARGET_S, MIN_REPLICATED = 1.5, 5.0, 0.99
OWNER, STANDBY, RIVAL = GATEWAYS
SESSION = traffic.SESSION_ADDRESSES[0]
KEY = "/var/lib/bgplb/wireguard.key"
TIMEOUTS = {"udp": "net.netfilter.nf_conntrack_udp_timeout", "http": "net.netfilter.nf_conntrack_tcp_timeout_time_wait"}
"""By kind of flow, the sysctl that says how long its entry outlives it."""
FILL_RATE = 4000
"""Flows per second that fill the table for the resync. Two busy cores fall behind at 10,000."""


def conntrackd_conf(host: str, peer: str) -> str:
    """Return conntrackd's configuration: its reliable protocol, and replicas written to the kernel at once, as ours."""
    return f"""\
Sync {{
  Mode FTFW {{
    DisableExternalCache on
  }}
  UDP {{
    IPv4_address {GATEWAYS[host]}
    IPv4_Destination_Address {GATEWAYS[peer]}
    Port 3781
    Interface lan0
    SndSocketBuffer 8388608
    RcvSocketBuffer 8388608
    Checksum on
  }}
}}
General {{
  Systemd off
  HashSize 262144
  HashLimit 1048576
  LockFile /run/lab/conntrackd.lock
  UNIX {{
    Path /run/lab/conntrackd.ctl
  }}
  NetlinkBufferSize 67108864
  NetlinkBufferSizeMaxGrowth 67108864
  Filter From Kernelspace {{
    Address Ignore {{
      IPv4_address {GATEWAYS[OWNER]}
      IPv4_address {GATEWAYS[STANDBY]}
      IPv4_address {GATEWAYS[RIVAL]}
    }}
  }}
}}
"""


def topology() -> Topology:
    """Return the lab of the module's docstring."""
    lab = traffic.topology()
    nft = traffic.DNAT.replace(f"{addresses.POD} masquerade", f"{addresses.POD} snat to {SESSION}")
    gateways = {
        name: Host(
            name,
            Role.ROUTER,
            (Port("lan0", LAN, (f"{address}/24",)),),
            (f"{addresses.POD}/32 via {addresses.WORKER}",),
            standard.ROUTER_SYSCTLS | SYSCTLS,
            nft=nft,
        )
        for name, address in GATEWAYS.items()
    }
    ports = (
        Port("lan0", LAN, (f"{GATEWAYS[OWNER]}/24", f"{SESSION}/32")),
        Port("under0", "client-tr", ("198.51.100.1/24", "2001:db8:51::1/64")),
    )
    gateways[OWNER] = replace(gateways[OWNER], ports=ports)
    for host, peer in ((OWNER, RIVAL), (RIVAL, OWNER)):
        gateways[host] = replace(gateways[host], files={"bgplb/conntrackd.conf": conntrackd_conf(host, peer)})
    return Topology({name: lab.machines[name] for name in (FABRIC, "client", traffic.WORKER)} | gateways)


def configure_sync(lab: Lab) -> None:
    """Write the configuration of both sync processes, as their agents would."""
    pair = (OWNER, STANDBY)
    certificates = {name: TlsIdentity(ensure_private_key(lab.path_in(name, KEY))).certificate for name in pair}
    for host, peer in (pair, pair[::-1]):
        desired = SyncConfig(
            "lan0",
            GATEWAYS[host],
            session_addresses=(SESSION,),
            active=(SESSION,) if host == OWNER else (),
            peers=(SyncPeer(peer, GATEWAYS[peer], certificates[peer]),),
            key_file=KEY,
            certificate=certificates[host],
        )
        lab.path_in(host, SYNC_FOLDER).mkdir(parents=True)
        lab.path_in(host, f"{SYNC_FOLDER}/{CONFIG_FILE}").write_bytes(msgspec.json.encode(desired))


def start_sync(lab: Lab, host: str) -> int:
    """Start a host's sync process with the priority that it inherits from the agent, and return its PID."""
    module = "orchestrator.process.sharing"
    niced = (
        "setsid",
        "--wait",
        "nice",
        "-n",
        str(standard.FAILOVER_NICE),
    )  # the host applies the value to the whole session
    lab.run_on(host, *niced, lab.programs.python, "-I", "-m", module, SYNC_FOLDER)
    pids = processes_in(lab.pid(host), Path(lab.programs.python).name[:15])
    return next(pid for pid in pids if module.encode() in Path(f"/proc/{pid}/cmdline").read_bytes())


def start_conntrackd(lab: Lab, host: str) -> int:
    """Start a host's conntrackd, and return its PID."""
    recorders.start_service(lab, host, "conntrackd", ("conntrackd", "-C", "/etc/bgplb/conntrackd.conf"))
    listening = lab.path_in(host, "/run/lab/conntrackd.ctl")
    control.wait_for(f"conntrackd on {host} to start", lambda: listening.exists() or None, demo.MOVE_TIMEOUT_S)
    return processes_in(lab.pid(host), "conntrackd")[0]


def cpu_us(pid: int) -> float:
    """Return the CPU time of all of a process's threads, in user space and in the kernel."""
    try:
        tasks = list(Path(f"/proc/{pid}/task").iterdir())
        return sum(int((task / "schedstat").read_text(encoding="ascii").split()[0]) for task in tasks) / 1000
    except OSError as error:
        raise LabError(f"process {pid} ended while its load was measured: see `bgplb lab logs`") from error


def entries(lab: Lab, host: str) -> int:
    """Count the flows to the service in a host's conntrack table. Listing also makes the kernel reap expired ones."""
    return lab.run_on(host, "conntrack", "-L", "--reply-dst", SESSION).count("\n")


def set_timeout(lab: Lab, kind: str, seconds: int) -> None:
    """Set on all gateways how long the entry of a finished flow of this kind stays."""
    for host in GATEWAYS:
        lab.run_on(host, "sysctl", "-qw", f"{TIMEOUTS[kind]}={seconds}")


def cost(lab: Lab, pids: Mapping[str, tuple[int, int]], kind: str, rate: int, seconds: int) -> Json:
    """Measure each system's (sender, receiver) from the first flow until the last entry has expired.

    That includes the table scans and resyncs that take place while the entries wait for their timeout.
    """
    timeout_s = int(lab.run_on(OWNER, "sysctl", "-n", TIMEOUTS[kind]))
    lab.log(f"{rate} {kind.upper()} flows/s for {seconds} s; their entries then stay for {timeout_s} s")
    before = {pid: cpu_us(pid) for pair in pids.values() for pid in pair}
    flows = traffic.Flows(lab, f"flows-{kind}", kind, rate, seconds).result()
    expired_s = flows["t_ns"] / 1e9 + timeout_s + 1
    time.sleep(1.5)  # conntrackd holds back its last messages for up to a second
    entry_counts = {host: entries(lab, host) for host in (STANDBY, RIVAL, OWNER)}
    time.sleep(max(0.0, expired_s - time.monotonic()))
    for host in GATEWAYS:
        entries(lab, host)
    time.sleep(2.0)  # for the events of the reaped entries
    result: Json = {"flows": kind, "count": flows["started"], "answered": flows["answered"][-1][1]}
    result |= {"flows_per_s": round(flows["started"] / seconds), "timeout_s": timeout_s, "entries": entry_counts[OWNER]}
    for (system, pair), host in zip(pids.items(), (STANDBY, RIVAL), strict=True):
        sender, receiver = (round((cpu_us(pid) - before[pid]) / flows["started"], 1) for pid in pair)
        result[system] = {"sender_us": sender, "receiver_us": receiver, "replicas": entry_counts[host]}
    ratios = {end: result["bgplb"][f"{end}_us"] / result["conntrackd"][f"{end}_us"] for end in ("sender", "receiver")}
    return result | {"ratio": {end: round(ratio, 3) for end, ratio in ratios.items()}}


def resync(lab: Lab, standby_pid: int, count: int) -> Json:
    """Fill the owner's table, and time a standby with an empty one from its process's start until it is in sync."""
    os.kill(standby_pid, signal.SIGKILL)
    for host in (OWNER, RIVAL):
        recorders.stop_service(lab, host, "conntrackd")
    set_timeout(lab, "udp", 600)
    traffic.Flows(lab, "flows-fill", "udp", FILL_RATE, count / FILL_RATE * 1.01).result()
    lab.run_on(STANDBY, "conntrack", "-F")
    started = time.monotonic()
    start_sync(lab, STANDBY)
    traffic.wait_in_sync(lab, [STANDBY])
    elapsed_s = round(time.monotonic() - started, 2)
    return {"wanted": count, "replicas": entries(lab, STANDBY), "entries": entries(lab, OWNER), "seconds": elapsed_s}


def bench(lab: Lab, rate: int, seconds: int, timeout_s: int | None, count: int, keep: bool = False) -> Json:
    """Measure the CPU per UDP and per HTTP flow, then a resync of `count` entries, and return the JSON result."""
    traffic.require_programs("conntrackd", "iperf3", "nginx")
    with demo.running_lab(lab, keep):
        for kind in TIMEOUTS if timeout_s else ():
            set_timeout(lab, kind, timeout_s or 0)
        configure_sync(lab)
        pids = {
            "bgplb": (start_sync(lab, OWNER), start_sync(lab, STANDBY)),
            "conntrackd": (start_conntrackd(lab, OWNER), start_conntrackd(lab, RIVAL)),
        }
        traffic.wait_in_sync(lab, [OWNER, STANDBY])
        costs = [cost(lab, pids, kind, rate, seconds) for kind in TIMEOUTS]
        whole = resync(lab, pids["bgplb"][1], count)
    return traffic.document("conntrack", {"rate": rate, "costs": costs, "resync": whole}, checks(costs, whole))


def checks(costs: list[Json], whole: Json) -> list[Check]:
    """Judge the CPU ratios, which count only if both systems did the work, and the resync."""
    found = []
    for each in costs:
        kind, ours, theirs = each["flows"].upper(), each["bgplb"]["replicas"], each["conntrackd"]["replicas"]
        for end, ratio in each["ratio"].items():
            found.append(Check(f"{kind} {end}", ratio <= CPU_TARGET, f"{ratio:.2f} x conntrackd, target {CPU_TARGET}"))
        detail = f"bgplb {ours}, conntrackd {theirs} of {each['count']} flows"
        found.append(Check(f"{kind} replicas", min(ours, theirs) >= MIN_REPLICATED * each["count"], detail))
    complete = whole["replicas"] == whole["entries"] >= whole["wanted"]
    detail = f"{whole['replicas']} of {whole['entries']} entries in {whole['seconds']} s, target {RESYNC_TARGET_S:g} s"
    if whole["entries"] < whole["wanted"]:
        detail += f"; the generator fell short of {whole['wanted']}"
    return [*found, Check("resync", complete and whole["seconds"] < RESYNC_TARGET_S, detail)]


def table(result: Mapping[str, Any]) -> Table:
    """Render the result of `bench`."""
    result_table = report.numeric_table("CPU per flow in us", "", "flows/s", "bgplb", "conntrackd", "ratio")
    for case in result["costs"]:
        for end, ratio in case["ratio"].items():
            times = (f"{case[system][f'{end}_us']:.1f}" for system in ("bgplb", "conntrackd"))
            name = f"{case['flows'].upper()} {end}, timeout {case['timeout_s']} s"
            result_table.add_row(name, str(case["flows_per_s"]), *times, f"{ratio:.2f}")
    return result_table


def command(
    rate: Annotated[int, typer.Option("--flow-rate", min=1, max=10_000, help="New flows per second.")] = 5000,
    seconds: Annotated[int, typer.Option("--seconds", min=1, max=10, help="How long flows are opened.")] = 10,
    timeout_s: Annotated[
        int | None,
        typer.Option("--timeout", min=15, max=600, help="Seconds that finished flows stay. Default: the kernel's."),
    ] = None,
    count: Annotated[int, typer.Option("--entries", min=1000, max=120_000, help="Size of the resync.")] = 100_000,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
) -> None:
    """Compare the CPU of conntrack sync with conntrackd's on the same flows, and time a resync.

    The CPU is counted until the flows' entries have expired, which takes about four minutes. Exits with 1 if sender or
    receiver need more than 1.5 x conntrackd's, or if the resync takes 5 s.

    \b
    Example:
      bgplb lab bench conntrack --json conntrack.json
    """
    lab = Lab(lab_id or new_lab_id(), print_progress, topology())
    traffic.run_and_report(lambda: bench(lab, rate, seconds, timeout_s, count, keep), table, json_file)
