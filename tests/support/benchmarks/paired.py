"""Compare this tree with the previous release in one run.

Run it with `python -m tests.support.benchmarks.paired instructions|outage`.

Exits with 1 if a figure exceeds its target.
"""

import argparse
import multiprocessing
import re
import resource
import select
import shutil
import socket
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

from bgplb_lab import addresses, demo, home, standard
from bgplb_lab.benchmarks import by_hand as hand_written
from bgplb_lab.benchmarks import instructions as counting
from bgplb_lab.lab import Lab, new_lab_id
from bgplb_lab.topology import LOCAL_PROGRAMS

from dataplane.host.namespace import in_namespace
from dataplane.nft import open_flows
from dataplane.nft.path_table import for_edge
from dataplane.nft.routing_guard import GuardRules
from fsm.numbers import DeviceGroup
from tests.support.lab.versions import for_other_version
from tests.support.releases import PREVIOUS, install

INSTRUCTIONS_TARGET, OUTAGE_TARGET = 1.05, 1.1
PREFIX = "bgplb-"
PER_PROCESS, FIRST_PORT, TCP_REPAIR = 9000, 9100, 19
"""A process holds both ends of its connections, and may be limited to 20,000 files."""
QUIET_S = 10
"""The resets have ended once none has come for this long. The edge itself pauses for up to 4 s between prompts."""


def labs(folder, options):
    """Yield the name and a lab of the previous release, and then of this tree."""
    released = replace(LOCAL_PROGRAMS, bgplb=install(PREVIOUS, folder / "release"))
    for name, programs, topology in (
        (PREVIOUS, released, for_other_version(standard.topology(options, released))),
        ("this tree", LOCAL_PROGRAMS, standard.topology(options)),
    ):
        lab = Lab(new_lab_id(), print, topology)
        lab.programs = programs
        yield name, lab


# ---- the edge's instructions -----------------------------------------------------------------------------------------


def without_mappings(rules):
    """Return a server's listed rules as they are if it only routes, and so needs no conntrack."""
    rules = re.sub(r"(?ms)^table inet bgplb_(arrivals|path) \{.*?^\}\n", "", rules)
    rules = re.sub(r"(?ms)^\tchain (mappings\w*|two_way|generation|source_nat_mark) \{.*?^\t\}\n", "", rules)
    assert not re.search(r"\b(ct|[ds]nat) ", rules), rules
    return rules + for_edge(PREFIX, tracked=False, group=DeviceGroup.TUNNELS).resting


def routing_guard(*, tracked):
    """The table of a server on which bgplb turns forwarding on. The lab's server routes already."""
    return GuardRules((4, 6), (), (PREFIX,), tracked=tracked).script()


def derive_sites(captures, sites):
    """Put each version's server in front of the same gateway, with mapped ports and with a routed address."""
    theirs, ours = (captures / name / counting.PRODUCT for name in ("previous", "current"))
    old, new = ((each / "server.nft").read_text() for each in (theirs, ours))
    tcp_pool, udp_pool = (re.search(rf"{each} dport \d+ .*dnat ip to (\S+)", old)[1] for each in ("tcp", "udp"))
    only_dnat = f"iifname up0 dnat to {tcp_pool}"
    servers = {
        "bare": f"table ip bare {{ chain in {{ type nat hook prerouting priority -100; {only_dnat}; }}; }}\n",
        "mapped-previous": old,
        "mapped-current": new + routing_guard(tracked=True),
        "routed-previous": without_mappings(old),
        "routed-current": without_mappings(new)
        + routing_guard(tracked=False)
        + open_flows.script(PREFIX, DeviceGroup.TUNNELS),
    }
    for name, rules in servers.items():
        site = shutil.copytree(theirs, sites / name)
        (site / "server.nft").write_text(rules)
        if name.startswith("routed"):
            (site / "target").write_text(f"client {tcp_pool}\n")
        if not name.startswith("mapped"):  # both protocols use one address
            lines = (site / "gateway-1.nft").read_text().splitlines(keepends=True)
            one_pool = (x.replace(udp_pool, tcp_pool) if "udp dport" in x else x for x in lines)
            (site / "gateway-1.nft").write_text("".join(one_pool))
    whole = shutil.copytree(ours, sites / counting.PRODUCT)
    (whole / "server.nft").write_text(servers["mapped-current"])
    for name in (counting.BASELINE, "loopback"):
        hand_written.save_site(sites / name)
    (sites / "loopback/target").write_text(f"service {home.ADDRESSES[home.SERVICE_HOST]}\n")


def edge_instructions(counts, site):
    """The hand-written server does half of what the client and the service do not. Sites differ only in its rules."""
    by_hand = {x: (counts[counting.BASELINE][x] - counts["loopback"][x]) / 2 for x in counting.FIGURES}
    return {figure: own + counts[site][figure] - counts["bare"][figure] for figure, own in by_hand.items()}


def instructions(temporary, folder, rounds):
    for (_, lab), name in zip(labs(temporary, standard.HOME), ("previous", "current"), strict=True):
        if not (folder / name / counting.BASELINE).exists():
            counting.save_sites(lab, folder / name)
    with tempfile.TemporaryDirectory(prefix="bgplb-sites-") as sites:
        derive_sites(folder, Path(sites))
        result = counting.count(Path(sites), rounds)
    counts, ratios = {name: site["instructions"] for name, site in result["sites"].items()}, []
    for name, site in result["sites"].items():
        print(f"{name}: {site['instructions']}, {site['ratios']} times the hand-written setup")
    for kind in ("mapped", "routed"):
        old, new = (edge_instructions(counts, f"{kind}-{name}") for name in ("previous", "current"))
        for figure, title in counting.FIGURES.items():
            ratio = new[figure] / old[figure]
            print(f"edge, {kind}, {title}: {new[figure]:,.0f}, {ratio:.3f} times {old[figure]:,.0f} of {PREVIOUS}")
        ratios.append(new["packet"] / old["packet"])  # TCP's figures vary by more than the target allows
    return max(ratios) <= INSTRUCTIONS_TARGET


# ---- the outage with many open connections ---------------------------------------------------------------------------


def hold(namespaces, port, count, pipe):
    """Open connections that then only receive, and send the times at which they were reset once asked."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with in_namespace(namespaces[1]):
        listener = socket.create_server((addresses.POD, port), backlog=4096)
    listener.settimeout(30)
    sockets, poll, reset_s = [], select.epoll(), []
    with in_namespace(namespaces[0]):
        for _ in range(count):
            sockets.append(client := socket.socket())
            client.settimeout(30)
            client.connect((addresses.SERVICE, port))
            sockets.append(listener.accept()[0])
            poll.register(client, select.EPOLLERR | select.EPOLLONESHOT)
    pipe.send("open")
    while True:
        for _ in poll.poll(0.5, count):
            reset_s.append(time.monotonic())
        if not pipe.poll():
            time.sleep(0.1)
        elif pipe.recv() == "end":
            break
        else:
            pipe.send(len(reset_s))
    pipe.send(reset_s)
    for each in sockets:
        with suppress(OSError):  # a socket in repair mode ends without a packet
            each.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)


@contextmanager
def open_connections(lab, total):
    counts = [min(PER_PROCESS, total - first) for first in range(0, total, PER_PROCESS)]
    ports = f"{FIRST_PORT}-{FIRST_PORT + len(counts)}"
    rule = f"add rule ip service in ip daddr {addresses.SERVICE} tcp dport {ports} dnat to {addresses.POD}"
    for gateway in lab.topology.gateways:
        lab.run_on(gateway, "nft", rule)
    namespaces = [f"/proc/{lab.pid(host)}/ns/net" for host in ("client", "worker-1")]
    holders, began_s = [], time.monotonic()

    def ask(question):
        for _, pipe in holders:
            pipe.send(question)
        return [pipe.recv() for _, pipe in holders]

    try:
        for port, count in enumerate(counts, FIRST_PORT):
            ours, theirs = multiprocessing.Pipe()
            process = multiprocessing.Process(target=hold, args=(namespaces, port, count, theirs), daemon=True)
            process.start()
            theirs.close()
            holders.append((process, ours))
        assert all(pipe.recv() == "open" for _, pipe in holders)
        print(f"{total} connections are open after {time.monotonic() - began_s:.0f} s", flush=True)
        yield
        before, now = -1, sum(ask("count"))
        while before < now < total:
            time.sleep(QUIET_S)
            before, now = now, sum(ask("count"))
        reset_s = sorted(at_s for times in ask("end") for at_s in times)
        spread = f" within {reset_s[-1] - reset_s[0]:.1f} s" if reset_s else ""
        print(f"{len(reset_s)} of their clients were reset{spread}", flush=True)
    finally:
        for process, _ in holders:
            process.join(10)
            process.kill()


def outage(folder, runs, connections):
    """Each outage is divided by its own cut's baseline, which cancels the phase of BFD's timer."""
    ratios = []
    for name, lab in labs(folder, standard.Options()):
        result = demo.bench_failover(lab, runs, load=partial(open_connections, lab, connections))
        print(f"{name}: outages {result['outage_ms']} ms, {result['ratio']} times the baseline", flush=True)
        ratios.append(median(result["ratio"]))
    print(f"the outage is {ratios[1] / ratios[0]:.3f} times that of {PREVIOUS}")
    return ratios[1] <= OUTAGE_TARGET * ratios[0]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("figure", choices=("instructions", "outage"))
    parser.add_argument("--runs", type=int, default=3, help="rounds or power cuts for each version")
    parser.add_argument("--connections", type=int, default=100_000)
    parser.add_argument("--keep", type=Path, help="a folder for the captured sites, which a later run reuses")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bgplb-paired-") as temporary:
        Path(temporary).chmod(0o755)  # the release's daemons drop their privileges
        if options.figure == "outage":
            return int(not outage(Path(temporary), options.runs, options.connections))
        return int(not instructions(Path(temporary), options.keep or Path(temporary), options.runs))


if __name__ == "__main__":
    sys.exit(main())
