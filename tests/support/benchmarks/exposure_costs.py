"""What the commands for exposures cost, beside the previous release.

Run it with `python -m tests.support.benchmarks.exposure_costs`.

`folder` needs no site, and gives CPU times. `site` runs a home lab of each version, and so needs root. Exits with 1 if
a figure exceeds its target or, where that is not met yet, what has been reached.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from itertools import count
from pathlib import Path
from statistics import median

from bgplb_lab import control, standard
from bgplb_lab.home import SERVICE_HOST
from bgplb_lab.lab import new_lab_id
from bgplb_lab.topology import LOCAL_PROGRAMS, Service

from orchestrator.manifests.example import example_manifests
from tests.support.benchmarks.servers import cpu_s
from tests.support.host_step import HIDDEN, with_steps
from tests.support.lab.home import ECHO, SERVICE, HomeLab
from tests.support.lab.lifecycle import running_lab
from tests.support.lab.versions import for_other_version
from tests.support.releases import PREVIOUS, install

OURS = LOCAL_PROGRAMS.bgplb
HELP_TARGET, LIST_TARGET, SERVED_TARGET, GROWTH_TARGET = 0.25, 0.5, 0.5, 10
GATEWAY_TARGET, GATEWAY_S = 0.5, 20
"""For the CPU time that a gateway's agent takes in so many seconds, with 500 exposures."""
GATEWAY_REACHED, SERVED_REACHED = 0.95, 0.6
"""The limits with 500 exposures, for that and for a port whose host sees its clients."""
FIRST_PORT = 10_000


def timed(*argv):
    """Run a program that must succeed, and return its CPU time and its wall time in seconds."""
    began_s = time.monotonic()
    with tempfile.TemporaryFile("w+") as output:
        process = subprocess.Popen(argv, stdout=output, stderr=output)
        _, status, used = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        output.seek(0)
        assert process.returncode == 0, f"{argv}: {output.read()}"
    return used.ru_utime + used.ru_stime, time.monotonic() - began_s


def write_services(path, size, entry):
    path.write_text("services:\n" + "".join(f"  - {{ports: {FIRST_PORT + n}/tcp, {entry(n)}}}\n" for n in range(size)))
    return path


def compare(what, ours, theirs, target=None, reached=None):
    """Print a row, and return whether it meets its target, or `reached` in its place."""
    ratio = median(ours) / median(theirs)
    goal = f", target {target}" if target else ""
    goal += f", limit {reached}" if reached else ""
    print(f"{what}: {median(ours):.2f} s, {ratio:.2f} times {median(theirs):.2f} s of {PREVIOUS}{goal}", flush=True)
    return target is None or ratio <= (reached or target)


# ---- without a site --------------------------------------------------------------------------------------------------


def typical_entry(number):
    """Ten hosts that see their clients, with labels, and an allow-list on every tenth port."""
    return f"to: 192.168.1.{20 + number % 10}, label: app-{number}" + ", allow: 198.51.100.0/24" * (number % 10 == 0)


def in_folder(temporary, released, sizes, runs):
    helps = [[timed(each, "expose", "--help")[0] for each in (OURS, released)] for _ in range(2 * runs + 1)]
    met = [compare("expose --help", *zip(*helps, strict=True), HELP_TARGET)]
    (config := temporary / "cli.yaml").write_text("# no etcd, so that the commands ask nobody\n")
    folder, first_apply = temporary / "manifests", {}
    where = "--manifests", str(folder), "--config", str(config)
    for size in sizes:
        apply = (
            OURS,
            "apply",
            "-f",
            write_services(temporary / "services.yaml", size, typical_entry),
            "--wait=0",
            *where,
        )
        times = []
        for _ in range(runs):
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            (folder / "site.yaml").write_text(example_manifests())
            times.append([timed(*each)[0] for each in (apply, apply, (OURS, "export", *where))])
        first_apply[size], again, export = map(median, zip(*times, strict=True))
        print(f"{size} services: apply {first_apply[size]:.2f} s, again {again:.2f} s, export {export:.2f} s")
        many = ",".join(str(9000 + n) for n in range(50)) + "/tcp"
        for name, ports in (("one port", "9000/tcp"), ("50 ports", many)):
            commands = ("expose", ports, "--to", "gateway"), ("expose", "remove", ports)
            rounds = [
                [timed(program, *words, "--wait=0", *where)[0] for program in (OURS, released) for words in commands]
                for _ in range(runs)
            ]
            added, removed, added_before, removed_before = zip(*rounds, strict=True)
            compare(f"{size} services: expose {name}", added, added_before)
            compare(f"{size} services: remove {name}", removed, removed_before)
    if {50, 500} <= first_apply.keys():
        print(
            f"apply of 500 takes {(growth := first_apply[500] / first_apply[50]):.1f} times 50, target {GROWTH_TARGET}"
        )
        met.append(growth <= GROWTH_TARGET)
    return all(met)


# ---- in a running site -----------------------------------------------------------------------------------------------


def agent_cpu_s(lab, gateway):
    time.sleep(GATEWAY_S / 2)  # until the applications have answered their first questions
    found = subprocess.check_output(["pgrep", f"--ns={lab.pid(gateway)}", "--nslist=pid", "-of", " node-agent"])
    process = Path(f"/proc/{int(found)}")
    before_s = cpu_s(process)
    time.sleep(GATEWAY_S)
    return cpu_s(process) - before_s


def site_times(temporary, bgplb, sizes, runs):
    """Return the times by (size, figure). The commands run beside the orchestrator, as they do on a server."""
    programs, is_ours = replace(LOCAL_PROGRAMS, bgplb=bgplb), bgplb == OURS
    topology = standard.topology(standard.HOME, programs)
    lab = HomeLab(new_lab_id(), lambda _: None, topology if is_ours else for_other_version(topology))
    lab.programs = programs
    times, ports = {}, count(9000)
    with running_lab(lab):
        lab.wait_until_ok()
        where = "--manifests", str(lab.disk_folder / "manifests")
        (config := temporary / "cli.yaml").write_text("# no etcd\n")

        def run(*words):
            return timed(*control.nsenter(lab.pid("orch-1"), (bgplb, *words, *where), all_namespaces=True))

        def one_more(port, *options):
            lab.start(SERVICE_HOST, Service(f"echo-{port}", programs.script("echo", "tcp", str(port), SERVICE)))
            wall_s = run("expose", f"{port}/tcp", "--to", SERVICE, *options, "--wait=120")[1]
            assert lab.ask(port), f"port {port} is said to be served"
            run("expose", "remove", f"{port}/tcp", "--wait=120")
            print(f"{bgplb}: port {port} was served after {wall_s:.1f} s", flush=True)
            return wall_s

        # A host that sees its clients takes its step once, for its first port.
        first = lambda: lab.bgplb("expose", "8999/udp", "--to", ECHO, "--check=host", *where)  # noqa: E731
        with_steps(first, lambda _, line: lab.run_on(SERVICE_HOST, "sh", stdin=line)).check_returncode()
        for size in sizes:
            file = write_services(
                temporary / "services.yaml", size - 1, lambda _: f"to: '{ECHO}', keep-client-address: false"
            )
            timed(OURS, "apply", "-f", file, "--wait=0", "--config", config, *where)
            run("expose", f"{FIRST_PORT + size - 2}/tcp", "--label=last", "--to", ECHO, "--wait=150")
            lab.wait_until_ok(80)
            print(f"{bgplb}: {size} exposures are served", flush=True)
            times[size, "gateway"] = [agent_cpu_s(lab, "gw-a")]
            times[size, "list"] = [run("expose", "list")[0] for _ in range(runs)]
            times[size, "default"] = [one_more(next(ports)) for _ in range(runs)]
            if is_ours:
                times[size, "hidden"] = [one_more(next(ports), HIDDEN) for _ in range(runs)]
    return times


def in_site(temporary, released, sizes, runs):
    theirs, ours = (site_times(temporary, each, sizes, runs) for each in (released, OURS))
    met = []
    for size in sizes:
        what, target = f"{size} exposures: CPU time of expose list", LIST_TARGET if size <= 50 else None
        met.append(compare(what, ours[size, "list"], theirs[size, "list"], target))
        what = f"{size} exposures: CPU time of a gateway in {GATEWAY_S} s"
        limits = (GATEWAY_TARGET, GATEWAY_REACHED) if size >= 500 else ()
        met.append(compare(what, ours[size, "gateway"], theirs[size, "gateway"], *limits))
        for kind in ("default", "hidden"):  # the previous release hides clients by default
            what = f"{size} exposures: one more until it is served, {kind}"
            reached = SERVED_REACHED if size >= 500 and kind == "default" else None
            met.append(compare(what, ours[size, kind], theirs[size, "default"], SERVED_TARGET, reached))
    return all(met)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("where", choices=("folder", "site"))
    parser.add_argument("--sizes", type=int, nargs="+", default=[5, 50, 500], help="numbers of exposures, ascending")
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bgplb-costs-") as name:
        (temporary := Path(name)).chmod(0o755)  # the release's daemons drop their privileges
        measure = in_site if options.where == "site" else in_folder
        return int(not measure(temporary, install(PREVIOUS, temporary / "release"), options.sizes, options.runs))


if __name__ == "__main__":
    sys.exit(main())
