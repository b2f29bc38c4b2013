"""The manual's Lexicon recipe, and a PowerDNS for it to drive, on Debian 13 hosts without internet access."""

import re
import subprocess
import sys
from pathlib import Path

from orchestrator.dns.providers import hook
from tests.support.name_server import ZONE
from tests.support.notify.cloudflare_api import TOKEN
from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit, pinned
from tests.support.repository.pages import read_page
from tests.support.sites.home_site import download
from tests.support.sites.systemd_machine import SystemdMachine

RECIPE = read_page("docs/guides/dns-providers.md").section("Lexicon")
INSTALL = RECIPE.blocks("sh")[0]
HOOK = f"{hook.FOLDER}/lexicon"
FOREIGN, HOOKED = "192.0.2.99", f"shop.{ZONE}"
"""A record that PowerDNS has from the start, and its name."""
POWERDNS = "pdns-server pdns-backend-sqlite3 sqlite3"
POWERDNS_SETTINGS = f"""launch=gsqlite3
gsqlite3-database=/var/lib/powerdns/db
security-poll-suffix=
local-address=127.0.0.1
api=yes
api-key={TOKEN}
webserver-address=0.0.0.0
webserver-allow-from=0.0.0.0/0
"""
START_POWERDNS = f"""systemctl mask pdns
apt-get install --no-install-recommends {POWERDNS}
sqlite3 /var/lib/powerdns/db < /usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql
pdnsutil create-zone {ZONE}
pdnsutil add-record {ZONE} shop A 60 {FOREIGN}
systemd-run pdns_server --socket-dir=/run
"""


class Lexicon:
    """Downloads what the page installs into `folder`."""

    def __init__(self, folder: Path) -> None:
        self.system = pinned("debian13")
        names, requirements = re.findall(r"(?m)(?:apt-get|pip) install (?:--\S+ )*(.*)", INSTALL)
        self._debs = download(self.system, folder / "debs", *names.split(), *POWERDNS.split())
        self._wheels = folder / "wheels"
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--python-version=3.13", "--only-binary=:all:"]
        with outside_time_limit():
            subprocess.run([*pip, "--dest", self._wheels, *requirements.split()], timeout=BUILD_TIMEOUT_S, check=True)

    def install(self, host: SystemdMachine, powerdns: str) -> None:
        """Follow the page, up to the key file. `powerdns` is the address of its host."""
        host.receive(self._debs, "/var/cache/apt/archives")
        host.receive(self._wheels.iterdir(), "/root/wheels")
        _run_slowly(host, f"export PIP_NO_INDEX=1 PIP_FIND_LINKS=/root/wheels\n{INSTALL}")
        host.write(HOOK, *RECIPE.blocks("python"), 0o755)
        key = RECIPE.blocks("text")[0].replace("https://ns1.example.net", f"http://{powerdns}:8081")
        host.write("/root/provider.key", key.replace("the-API-token", TOKEN), 0o600)


def start_powerdns(host: SystemdMachine) -> None:
    host.write("/etc/powerdns/pdns.d/test.conf", POWERDNS_SETTINGS)
    _run_slowly(host, START_POWERDNS)
    host.wait(lambda: host.ask("ss", "-Hltn", "sport", "8081").stdout, "PowerDNS's API")


def addresses_at_powerdns(host: SystemdMachine) -> set[str]:
    query = "select content from records where type in ('A', 'AAAA')"
    return set(host.ask("sqlite3", "-readonly", "/var/lib/powerdns/db", query).stdout.split())


def _run_slowly(host: SystemdMachine, script: str) -> None:
    done = host.ask("sh", "-ec", script, timeout_s=600)
    assert done.returncode == 0, done.stdout + done.stderr
