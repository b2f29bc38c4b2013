"""PostgreSQL, nginx and a WebSocket server in the pods of real nodes, and their usual clients on the lab's client host.

There is no registry, so the pods only hold the network namespaces, and the servers are this machine's programs.
"""

import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bgplb_lab import cluster, control, kubectl
from bgplb_lab.lab import Lab
from bgplb_lab.pods import cgroups, chart

from tests.support.unpacked import Unpacked
from tests.support.waiting import until

NAME, HTTP, WEBSOCKET, POSTGRES = "applications", 80, 81, 5432
_HOLDER = "import time; time.sleep(86400)  # applications"
_NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
_NGINX = f"""daemon off; master_process off; user root; pid FOLDER/pid; error_log FOLDER/errors; events {{}}
http {{ access_log off; keepalive_requests 1000000; server {{ listen {HTTP}; return 200 works; }}
client_body_temp_path FOLDER; proxy_temp_path FOLDER; fastcgi_temp_path FOLDER; uwsgi_temp_path FOLDER;
scgi_temp_path FOLDER; }}"""
_WEBSOCKET_SERVER = f"""
import asyncio
from aiohttp import web
async def ticks(request):
    await (socket := web.WebSocketResponse()).prepare(request)
    while True:
        await socket.send_str("tick")
        await asyncio.sleep(0.2)
(app := web.Application()).router.add_get("/", ticks)
web.run_app(app, port={WEBSOCKET}, print=None)
"""
_WEBSOCKET_CLIENT = """
import aiohttp, asyncio, sys
async def main():
    async with aiohttp.ClientSession() as session, session.ws_connect(sys.argv[1]) as socket:
        async for message in socket:
            print(message.data, flush=True)
asyncio.run(main())
"""
"""It only receives."""


def service(name: str, address: str, selector: dict[str, str], policy: str = "Cluster") -> dict[str, object]:
    manifest = cluster.service(0, (address,))
    ports = [{"name": f"port-{port}", "port": port} for port in (HTTP, WEBSOCKET, POSTGRES)]
    manifest["metadata"]["name"] = name
    manifest["spec"] |= {"ipFamilyPolicy": "SingleStack", "externalTrafficPolicy": policy}
    manifest["spec"] |= {"selector": {"app": NAME, **selector}, "ports": ports}
    return manifest


class Applications(ExitStack):
    """Create it before the lab, because it downloads the programs."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self._folder.chmod(0o777)  # PostgreSQL does not run as root
        self._debian = Unpacked(self._folder / "debian", "postgresql", "nginx", "wrk")
        self._logs = folder
        initdb = self._program("usr/lib/postgresql/*/bin/initdb")
        control.run((*_NOBODY, initdb, "--no-sync", "--no-locale", "--username=app", f"--pgdata={self._folder}/empty"))
        (self._folder / "empty/pg_hba.conf").write_text("host all all all trust\n")

    def _program(self, pattern: str) -> str:
        """A dependency that this machine has is not among the unpacked files."""
        root = self._debian.root
        found = next(root.glob(pattern), None)
        return self._debian.program(str(found.relative_to(root))) if found else str(max(Path("/").glob(pattern)))

    def _start(self, stack: ExitStack, pid: int, log: Path, *argv: str, given: str = "") -> subprocess.Popen[bytes]:
        with log.open("w") as output:
            command = control.nsenter(pid, argv, all_namespaces=False)
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output, cwd="/")
        stack.enter_context(process)
        stack.callback(_interrupt, process)
        process.stdin.write(given.encode())
        process.stdin.flush()
        return process

    def deploy(self, lab: Lab) -> None:
        """Run the servers in a pod on each node, whose label `node` is that node's name. A drain leaves those pods."""
        image = chart.IMAGE
        container = {"name": NAME, "image": image, "command": [chart.PYTHON, "-ISc", _HOLDER]}
        template = {"metadata": {"labels": {"app": NAME}}, "spec": {"containers": [container]}}
        spec = {"selector": {"matchLabels": {"app": NAME}}, "template": template}
        metadata, namespace = {"name": NAME, "namespace": cluster.NAMESPACE}, f"--namespace={cluster.NAMESPACE}"
        daemon_set = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec}
        kubectl.apply(lab, cluster.serialise([daemon_set]))
        chart.wait_for_rollout(lab, cluster.NAMESPACE, f"daemonset/{NAME}")
        for pod in kubectl.get(lab, "pods", namespace, f"--selector=app={NAME}")["items"]:
            node = pod["spec"]["nodeName"]
            kubectl.kubectl(lab, "label", "pod", namespace, pod["metadata"]["name"], f"node={node}")
            self._serve(node, next(pid for pid in cgroups.processes(lab.disk_folder / node) if _is_holder(pid)))

    def _serve(self, node: str, pid: int) -> None:
        (own := self._folder / node).mkdir()
        control.run(("cp", "--archive", str(self._folder / "empty"), database := f"{own}-database"))
        (own / "nginx.conf").write_text(_NGINX.replace("FOLDER", str(own)))
        postgres = self._program("usr/lib/postgresql/*/bin/postgres"), "-D", database, "-h", "*", "-k", ""
        for name, argv in {
            "postgres": (*_NOBODY, *postgres),
            "nginx": (self._program("usr/sbin/nginx"), "-e", str(own / "errors"), "-c", str(own / "nginx.conf")),
            "websocket": (sys.executable, "-c", _WEBSOCKET_SERVER),
        }.items():
            self._start(self, pid, self._logs / f"{node}-{name}.log", *argv)
        listing = control.nsenter(pid, ("ss", "-Hltn4"), all_namespaces=False)
        until(lambda: len(control.run(listing).splitlines()) == 3, f"the servers on {node}", 60, 0.5)

    @contextmanager
    def clients(self, lab: Lab, *addresses: str) -> Iterator[list[str]]:
        """Use each address until the block ends. The list then describes each client that had an error, or hangs."""
        logs, errors = Path(tempfile.mkdtemp(dir=self._logs)), list[str]()
        psql, wrk = self._program("usr/lib/postgresql/*/bin/psql"), self._program("usr/bin/wrk")
        with ExitStack() as stack:
            sessions, benchmarks = {}, {}
            for address in addresses:
                for log, argv, given in (
                    (f"psql-{address}", (psql, "-XAt", "-h", address, "postgres", "app"), "select 1 \\watch 0.2\n"),
                    (f"ws-{address}", (sys.executable, "-c", _WEBSOCKET_CLIENT, f"ws://{address}:{WEBSOCKET}"), ""),
                ):
                    sessions[logs / log] = self._start(stack, lab.pid("client"), logs / log, *argv, given=given)
                argv = wrk, "-t1", "-c10", "-d1h", "--timeout=10s", f"http://{address}:{HTTP}/"
                log = logs / f"wrk-{address}"
                benchmarks[log] = self._start(stack, lab.pid("client"), log, *argv)
            assert _stalled(list(sessions)) == []
            yield errors
            errors += _stalled(list(sessions))
            for log, process in benchmarks.items():
                _interrupt(process)
                if not re.search(r"[1-9]\d* requests in", text := log.read_text()) or re.search("errors|Non-2xx", text):
                    errors.append(f"{log.name}: {' '.join(text.split())}")
                print(log.name, *re.findall(r"\d+ requests in \S+|Latency .*", text))


def _is_holder(pid: int) -> bool:
    try:
        return _HOLDER.encode() in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


def _interrupt(process: subprocess.Popen[bytes]) -> None:
    """End a process that may have ended already. psql ends only its `\\watch` at a signal."""
    if process.poll() is None:
        process.stdin.close()
        process.send_signal(signal.SIGINT)
        try:
            process.wait(2)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _stalled(logs: list[Path]) -> list[str]:
    """Describe the sessions that get no further answers. None of them reconnects."""

    def answers(log: Path) -> int:
        return sum(line in ("1", "tick") for line in log.read_text().splitlines())

    before = {log: answers(log) for log in logs}
    try:
        until(lambda: all(answers(log) > count + 2 for log, count in before.items()), "answers", 20, 0.2)
    except AssertionError:
        return [f"{log.name}: {log.read_text()[-300:]!r}" for log, count in before.items() if answers(log) <= count + 2]
    return []
