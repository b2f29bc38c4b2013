"""A site that an earlier release has set up from its packages."""

import json
import os
import shutil
import subprocess
import sys
from base64 import b64decode
from pathlib import Path

from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit
from tests.support.releases import RELEASES, REPOSITORY, unpack
from tests.support.sites.built import build, debian
from tests.support.sites.home_site import SERVER
from tests.support.sites.several_servers import SeveralServers

WITH_HOST_ETCD = "0.5.0"
"""The last release on the distribution's etcd and Python."""
ALL_AT_ONCE = "bgplb upgrade --all-at-once"


def released_packages(release, parent):
    """Return the cached folder of the release's packages. Their build takes its version from git."""
    commit = RELEASES.get(release, release)
    cached = Path(debian()).with_name(f"packages-{commit[:7]}-{sys.implementation.cache_tag}")
    if not cached.exists():
        (folder := parent / f"release-{release}").mkdir()
        unpack(release, folder)
        for command in (["init"], ["fetch", str(REPOSITORY)], ["reset", commit]):
            subprocess.run(["git", "-C", str(folder), *command, "--quiet"], check=True)
        built = build(folder, python=_python_for(release, folder))[0].parent
        Path(shutil.copytree(built, cached.with_suffix(f".{os.getpid()}"))).rename(cached)
    return cached


def _python_for(release, folder):
    """A release that runs on the distribution's Python must be built with it."""
    if release not in RELEASES or release > WITH_HOST_ETCD:
        return sys.executable
    command = ["/usr/bin/python3", "deploy/setup/setup.py", "--venv-only"]
    with outside_time_limit():
        subprocess.run(command, cwd=folder, timeout=BUILD_TIMEOUT_S, check=True)
    return str(folder / ".venv/bin/python")


def upgrade_all_at_once(site, options=""):
    """Put the installed packages into service on a site whose daemons are too old for a rolling upgrade."""
    for name in sorted(site.hosts, key=lambda name: name.startswith("gw-")):
        site.enter(name, f"{ALL_AT_ONCE} {options}")


def wait_healthy_on_any_etcd(host):
    """Wait until the site is OK, or has only what an old site brings along: its etcd, and hidden clients."""

    def is_healthy():
        verdict = json.loads(host.ask("bgplb", "status", "-o", "json").stdout or "{}").get("verdict", {})
        kinds = {id_.split("/")[0] for each in verdict.get("problems", ()) if each["urgent"] for id_ in each["ids"]}
        is_inherited = bool(kinds) and kinds <= {"etcd-version", "hidden-clients"}
        return verdict.get("word") == "OK" or (verdict.get("word") == "DEGRADED" and is_inherited)

    host.wait(is_healthy, "a healthy site", 100)


def downgrade(site, name, released):
    """Install a release's packages on a host, which restarts nothing."""
    kind = "gateway" if name.startswith("gw-") else "server"
    site[name].receive((released / kind).glob("*.deb"), "/root/previous")
    site.enter(name, "apt-get install -qq --allow-downgrades ./previous/*.deb")


class UpgradedSite(SeveralServers):
    command_s = 600

    def wait_healthy(self):
        wait_healthy_on_any_etcd(self[self.asked])

    def lasting_keys(self):
        """The revision at which each key without a lease was created, and the value of each history entry."""
        items = {
            b64decode(x["key"]).decode(): x for x in self.etcdctl(SERVER, "get --prefix /")["kvs"] if "lease" not in x
        }
        return {
            (key, item["create_revision"], item["value"] if "/history/pool/" in key else "")
            for key, item in items.items()
            if "/desired/" not in key and "/requests/" not in key
        }

    def etcd_units(self, name=SERVER):
        """Those that run, without aliases."""
        running = (unit for unit in ("etcd", "bgplb-etcd") if self[name].main_pid(unit))
        return [unit for unit in running if self[name].property(unit, "Id") == f"{unit}.service"]
