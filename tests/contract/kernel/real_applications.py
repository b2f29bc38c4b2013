"""Debian's own servers on the pod of `forward_path`, and a gateway's checks of them on a clock that skips the waits."""

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

from fsm.records import NodePool
from fsm.records.forwarding import CHECK_INTERVAL_S, Forward
from orchestrator.gateway.client_evidence import ClientEvidence, read_activity, read_waiting
from orchestrator.gateway.service_checks import CheckContext, ForwardCheck, ServiceChecks
from tests.contract.kernel.forward_path import SERVICES, ForwardPath
from tests.support.etcd.clocks import VirtualClock

PUBLIC, POD, GATEWAY = SERVICES[0], "10.10.0.2", "10.10.0.1"
PACKAGES = (
    *("openssh-server", "openssh-client", "mariadb-server-core", "mariadb-client-core"),
    *("postgresql", "postfix", "nginx", "fail2ban"),
)
_OWN_FILES = """
for top in usr etc; do
    mkdir -p {folder}/$top/upper {folder}/$top/work
    mount -t overlay -o lowerdir={root}/$top:/$top,upperdir={folder}/$top/upper,workdir={folder}/$top/work none /$top
done
for top in /run /var/lib /var/log /var/spool; do mount -t tmpfs -o mode=755 none $top; done
printf '%s\\n' root:*:0:0::/root:/bin/sh nobody:*:65534:65534::/:/bin/false sshd:*:105:65534::/run/sshd:/bin/false \\
    postfix:*:106:106::/:/bin/false postgres:*:107:107::/:/bin/sh >/etc/passwd
printf '%s\\n' root:x:0: nogroup:x:65534: postfix:x:106: postgres:x:107: postdrop:x:108: >/etc/group
echo ready; exec sleep infinity
"""
"""The packages are installed only in this mount namespace."""

START = {
    "sshd": """mkdir /run/sshd; ssh-keygen -qN '' -t ed25519 -f /run/key
        exec /usr/sbin/sshd -Df /dev/null -E /var/log/sshd -h /run/key -oAuthorizedKeysFile=/run/key.pub""",
    "mariadbd": """own='--no-defaults --datadir=/var/lib/mysql --user=root --innodb-log-file-size=4M'
        mariadb-install-db $own --force --skip-test-db >/dev/null
        echo "create user app identified by 'example';" >/run/init.sql
        exec mariadbd $own --socket=/run/mariadb.sock --init-file=/run/init.sql --log-error=/var/log/mariadb.err""",
    "postgres": """install -d -o postgres /var/lib/pg; cd /var/lib/pg; bin=$(ls -d /usr/lib/postgresql/*/bin | tail -1)
        as='setpriv --reuid postgres --regid postgres --clear-groups'
        $as $bin/initdb --no-sync --no-locale -D . >/dev/null; echo 'host all all all trust' >pg_hba.conf
        exec $as $bin/postgres -D . -h '*' -k '' 2>/var/log/postgres""",
    "master": """printf '%s\\n' 'smtp inet n - n - - smtpd' 'postlog unix-dgram n - n - 1 postlogd' \\
            'proxymap unix - - n - - proxymap' 'anvil unix - - n - 1 anvil' >/etc/postfix/master.cf
        printf '%s\\n' compatibility_level=3.6 myhostname=mail.example.net maillog_file=/var/log/mail \\
            smtpd_peername_lookup=no alias_maps= inet_protocols=ipv4 >/etc/postfix/main.cf
        mkdir -p /var/spool/postfix/pid; cd /var/spool/postfix
        install -d -o postfix /var/lib/postfix private public; exec /usr/lib/postfix/sbin/master""",
    "nginx": """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \\
            -keyout /run/tls.key -out /run/tls.crt 2>/dev/null
        mkdir -p /var/lib/nginx; cat >/run/nginx.conf <<'END'
        daemon off; master_process off; user root; pid /run/nginx.pid; error_log /var/log/nginx; events {}
        http { access_log /var/log/access; ssl_certificate /run/tls.crt; ssl_certificate_key /run/tls.key;
            ssl_protocols TLSv1.2 TLSv1.3; SERVERS }
END
        exec nginx -e /var/log/nginx -c /run/nginx.conf""",
}
"""By the name of each server's process."""


class Servers:
    """The pod's processes, in mount and PID namespaces of their own."""

    def __init__(self, site: ForwardPath, holder: subprocess.Popen) -> None:
        self._site = site
        (self._pid,) = Path(f"/proc/{holder.pid}/task/{holder.pid}/children").read_text().split()
        self.started: dict[str, subprocess.Popen] = {}

    def _command(self, host: str, script: str) -> list[str]:
        enter = "nsenter", f"--target={self._pid}", "--mount", "--pid", f"--net=/run/netns/{self._site.hosts[host]}"
        return [*enter, "env", "-i", "PATH=/usr/sbin:/usr/bin", "sh", "-ec", script]

    def start(self, name: str, nginx_servers: str = "") -> None:
        script = START[name].replace("SERVERS", nginx_servers)
        self.started[name] = subprocess.Popen(self._command("pod", script), stdin=subprocess.DEVNULL)

    def run(self, script: str, host: str = "pod") -> subprocess.CompletedProcess[str]:
        command = self._command(host, script)
        return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    def listens(self, *ports: int) -> bool:
        return all(self._site.run("pod", f"ss -Hltn sport = {port}") for port in ports)

    def signal(self, name: str, number: int) -> None:
        parent = self.started[name].pid
        os.kill(int(Path(f"/proc/{parent}/task/{parent}/children").read_text()), number)
        if number == signal.SIGCONT:  # nsenter stops with its child
            os.kill(parent, number)


@contextmanager
def servers_on(site: ForwardPath, root: Path, folder: Path) -> Iterator[Servers]:
    """`root` has the unpacked PACKAGES. Every port of PUBLIC leads to the pod, which sees the gateway's address."""
    site.run(
        "gateway",
        f"""nft 'add rule inet service c ip daddr {PUBLIC} dnat ip to {POD}
        table ip out {{ chain c {{ type nat hook postrouting priority 0; oifname lan0 masquerade; }}; }}'""",
    )
    script = _OWN_FILES.format(root=root, folder=folder)
    command = "unshare", "--mount", "--pid", "--mount-proc", "--fork", "--kill-child", "sh", "-ec", script
    with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        servers = None
        try:
            assert holder.stdout.readline() == b"ready\n"
            yield (servers := Servers(site, holder))
        finally:
            holder.kill()
            for process in servers.started.values() if servers else ():
                process.send_signal(signal.SIGCONT)
                process.wait(30)


class SkippingClock(VirtualClock):
    """It advances only while all of the `checks` sleep, so that real I/O takes no time."""

    def __init__(self, checks: int) -> None:
        super().__init__()
        self._checks, self._asleep, self._all_asleep = checks, 0, asyncio.Event()

    async def sleep(self, seconds: float) -> None:
        if seconds > 0:
            self._asleep += 1
            if self._asleep == self._checks:
                self._all_asleep.set()
            await super().sleep(seconds)
            self._asleep -= 1

    async def settle(self) -> None:
        await asyncio.sleep(0)
        while self._asleep < self._checks:
            self._all_asleep.clear()
            await self._all_asleep.wait()


class Checks:
    """The owner's default checks of `ports`. Each port is a pool, named by its number."""

    def __init__(self, site: ForwardPath, ports: tuple[int, ...], interval_s: int) -> None:
        self._interval_s = interval_s
        self.clock, gateway = SkippingClock(len(ports)), site.hosts["gateway"]
        forwards = {
            str(port): (Forward(PUBLIC, "tcp", port, port, POD, port, check_interval_s=interval_s),) for port in ports
        }
        pools = {name: NodePool((f"{PUBLIC}/32",), True, 1, forwards=each) for name, each in forwards.items()}
        clients = ClientEvidence(self.clock, partial(read_activity, gateway), partial(read_waiting, namespace=gateway))
        self.changes: list[tuple[int, str, str]] = []
        self.services = ServiceChecks(self.clock, site.hosts["probe"], self._log, CheckContext(clients, pool=pools.get))
        self.services.configure({name: ForwardCheck(each, "") for name, each in forwards.items()})

    def _log(self, pool: str) -> None:
        self.changes.append((int(pool), *self.services.result(pool)))

    def result(self, port: int) -> tuple[str, str]:
        return self.services.result(str(port))

    def alarms(self) -> list[tuple[int, str, str]]:
        return [each for each in self.changes if each[1] not in ("passing", "unknown")]

    async def advance(self, seconds: int, answer_s: float = 60) -> None:
        """After each step, the applications get `answer_s` of real time."""
        for _ in range(seconds // self._interval_s):
            await self.clock.advance(self._interval_s)
            if asked := [x for x in asyncio.all_tasks() if x.get_name().startswith("application check")]:
                await asyncio.wait(asked, timeout=answer_s)


@asynccontextmanager
async def checks_of(site: ForwardPath, *ports: int, interval_s: int = CHECK_INTERVAL_S):
    checks = Checks(site, ports, interval_s)
    try:
        yield checks
    finally:
        await checks.services.close()
