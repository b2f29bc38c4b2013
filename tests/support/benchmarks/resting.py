"""Measure the disk writes, CPU time and control traffic of a stable site, healthy and then with a host off. Needs root.

With --baseline, a second site runs that commit's packages at the same time, so that both meet the same load.
Exits with 1 if one server costs its gateway more than MAX_TRAFFIC_GB.
"""

import argparse
import multiprocessing
import os
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Barrier

import trustme

from tests.support.benchmarks.servers import (
    DAY_S,
    MONTH_S,
    MeasuredSite,
    by_program,
    cpu_s,
    install_counters,
    read_counters,
    report_power_cut,
)
from tests.support.sites import built
from tests.support.sites.home_site import GATEWAYS, SERVER
from tests.support.sites.upgrading import released_packages

NOT_PYTHON = ("etcd", "bird", "wireguard-go", "in all")
SETTLE_S = 70
"""The backup follows a change within 30 s, and the site is idle 30 s after that."""
TRAFFIC, MAX_TRAFFIC_GB = "gateway, GB of control traffic in 30 days", 2.5
Figures = dict[str, float]
HTTP_PORTS, HTTPS_PORT = (80, 8080), 8443
WEB_SERVER = """
import http.server, ssl, sys
class Empty(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(204)
        self.end_headers()
    do_HEAD, log_message = do_GET, lambda *_: None
server = http.server.ThreadingHTTPServer(("", int(sys.argv[1])), Empty)
server.handle_error = lambda *_: None
for certificate in sys.argv[2:]:
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(certificate)
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
"""


class RestingSite(MeasuredSite):
    """It has a webhook and a heartbeat, as a site that nobody watches would."""

    on_disk = (SERVER, *GATEWAYS)
    is_scanned = False

    def pass_time(self, seconds: float) -> None:
        end_s = time.monotonic() + seconds
        while (left_s := end_s - time.monotonic()) > 0:
            for server in self.servers if self.is_scanned else ():
                self.connect(server, 443).close()
            time.sleep(min(left_s, 5))

    def listen(self, host, port: int) -> None:
        """What a check costs depends on the protocol, so some of the services are web servers."""
        if port in HTTP_PORTS:
            self._start(host, "-c", WEB_SERVER, str(port))
        elif port == HTTPS_PORT:
            file = self.folder / "web.pem"
            trustme.CA().issue_cert("www.example.com").private_key_and_cert_chain_pem.write_to_path(file)
            self._start(host, "-c", WEB_SERVER, str(port), str(file))
        else:
            super().listen(host, port)

    def set_up(self, packages: Path | None, servers: int) -> None:
        super().set_up(packages, servers)
        install_counters(self)
        if servers == 1:
            self.start_receiver()
            self.enter(SERVER, f"bgplb notify add {self.web.url}")
        self.enter(SERVER, f"bgplb notify add --heartbeat {self.web.url}/alive")
        self.active = self.pool("expose-tcp-443")["owner"]

    def counters(self) -> Counter[str]:
        """Each is scaled so that its increase in a second has the unit in its name."""
        found = Counter({"etcd, revisions a second": self.etcdctl(SERVER, "get /")["header"]["revision"]})
        traffic_bytes = read_counters(self)["traffic", f"{self.active} in all"]
        found[TRAFFIC] = traffic_bytes * MONTH_S / 1e9
        for role, host in (("server", SERVER), ("gateway", self.active)):
            found[f"{role}, GB written a day"] = self[host].written_bytes() * DAY_S / 1e9
            for name, seconds in by_program(self, host, cpu_s).items():
                found[f"{role}, % of a core, {name}"] = 100 * seconds
                found[f"{role}, % of a core, all Python"] += 0 if name.endswith(NOT_PYTHON) else 100 * seconds
        return found

    def rates(self, seconds: float, wait_for_other: Callable[[], object]) -> Figures:
        self.pass_time(SETTLE_S)
        self.in_parallel(lambda host: host.run("sync", "-f", "/etc"), (SERVER, self.active))
        wait_for_other()
        earlier, began_s = self.counters(), time.monotonic()
        self.pass_time(seconds)
        later, elapsed_s = self.counters(), time.monotonic() - began_s
        return {name: (later[name] - earlier[name]) / elapsed_s for name in later} | {"load": os.getloadavg()[0]}


def measure(packages: Path, servers: int, seconds: float, scanned: bool, barrier: Barrier) -> dict[str, Figures]:
    """Return the figures by state."""
    try:
        with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, RestingSite(Path(folder)) as site:
            site.set_up(packages, servers)
            site.is_scanned = scanned
            figures = {"healthy": site.rates(seconds, barrier.wait)}
            print(packages, figures, flush=True)
            site.power_off(site.servers.pop() if servers > 1 else next(x for x in GATEWAYS if x != site.active))
            figures["a server off" if servers > 1 else "standby off"] = site.rates(seconds, barrier.wait)
            site.wait_served(*site.servers)
            assert site.owner() == site.active, site.diagnosis()
            if servers > 1:
                report_power_cut(site)
            return figures
    finally:
        barrier.abort()


def report(own: dict[str, Figures], baseline: dict[str, Figures] | None = None) -> None:
    for state, figures in own.items():
        print(f"\n{state:<60}    this" + " baseline    ratio" * bool(baseline))
        for name, value in sorted(figures.items()):
            row = [value]
            with suppress(KeyError, ZeroDivisionError):
                row.append((baseline or {})[state][name])
                row.append(value / row[1])
            print(f"{name:<59}" + "".join(f"{each:9.2f}" for each in row))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", type=int, choices=(1, 2, 3), default=1)
    parser.add_argument("--seconds", type=float, default=300, help="in each state")
    parser.add_argument("--packages", type=Path, help="the output of 'make packages'; by default they are built")
    parser.add_argument("--baseline", help="a release or commit")
    parser.add_argument("--scanned", action="store_true", help="a client connects to each server every 5 s")
    options = parser.parse_args()
    folders = [options.packages or built.packages()[0].parent]
    if options.baseline:
        with tempfile.TemporaryDirectory() as scratch:
            folders.append(released_packages(options.baseline, Path(scratch)))
    # Hosts are named by process. A worker that waited for a second task would outlive a SIGTERM.
    with multiprocessing.Manager() as manager, ProcessPoolExecutor(len(folders), max_tasks_per_child=1) as pool:
        barrier = manager.Barrier(len(folders))
        runs = [
            pool.submit(measure, each, options.servers, options.seconds, options.scanned, barrier) for each in folders
        ]
        results = [run.result() for run in runs]
    report(*results)
    return int(options.servers == 1 and results[0]["healthy"][TRAFFIC] > MAX_TRAFFIC_GB)


if __name__ == "__main__":
    sys.exit(main())
