"""Run a release in a lab and save what it stored as a fixture in tests/migrations/sites. Needs root.

    python -m tests.migrations.record_site VERSION [--egress | --shards]

A fixture has the etcd keys, the manifests and the daemons' state files, byte for byte. It has no private keys.
"""

import argparse
import json
import shutil
import sys
import tempfile
import time
from base64 import b64decode
from dataclasses import replace
from pathlib import Path

import yaml
from bgplb_lab import control, observe, standard, usermode
from bgplb_lab.demo import READY_TIMEOUT_S, move_pool, running_lab
from bgplb_lab.egress import demo as egress
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.faults import catalog
from bgplb_lab.lab import Lab
from bgplb_lab.topology import LOCAL_PROGRAMS

from orchestrator.leader.gaps import MIN_GAP_MS
from orchestrator.store.schema.keys import Keys
from tests.support.releases import install

SITES = Path(__file__).with_name("sites")


def record(bgplb: str, tenants: bool, target: Path, shards: bool = False) -> None:
    """Record a planned move and, without tenants, also a failover and a gateway drain."""
    programs = replace(LOCAL_PROGRAMS, bgplb=bgplb)
    options = standard.Options(gateways=3, profile=standard.Profile.WAN)
    lab = Lab("record", print, egress.topology(programs) if tenants else standard.topology(options, programs))
    lab.programs = programs
    with running_lab(lab):
        observe.wait_ready(lab, 3 * READY_TIMEOUT_S)
        owner = observe.wait_settled(lab, READY_TIMEOUT_S)["standby"]
        move_pool(lab, owner, "maintenance")
        standby = observe.wait_armed(lab, READY_TIMEOUT_S, owner)["standby"]
        if not tenants:
            catalog.inject(lab, "power-cut", owner, None)
            observe.wait_armed(lab, READY_TIMEOUT_S, standby)
            lab.run_on(lab.topology.orchestrators[0], bgplb, "gateway", "drain", owner, "--reason", "power supply")
        save(lab, target)
        if shards:
            add_outage(lab, [name for name in lab.topology.gateways if name != owner])
            add_gap_and_shards(lab)
            save(lab, target.with_stem(f"{target.stem}-shards"))


def wait_for_text(lab: Lab, prefix: str, text: str) -> None:
    def is_stored() -> bool | None:
        return text in etcdctl(lab, "get", "--prefix", prefix) or None

    control.wait_for(f"{text} in {prefix}", is_stored, READY_TIMEOUT_S)


def add_outage(lab: Lab, gateways: list[str]) -> None:
    for name in gateways:
        catalog.inject(lab, "link-cut", name)
    wait_for_text(lab, Keys().machines_prefix, '"current":{')
    for name in gateways:
        catalog.heal(lab, "link-cut", name)
    wait_for_text(lab, Keys().histories_prefix, "/outage/")


def add_gap_and_shards(lab: Lab) -> None:
    """Leave the site unwatched for long enough to be recorded, then spread its pool over the two live gateways."""
    path = lab.disk_folder / "manifests" / f"{lab.topology.pool}.yaml"
    pool = yaml.safe_load(path.read_text())
    pool["spec"]["spread"] = 2
    catalog.inject(lab, "orchestrators-stop", "all")
    path.write_text(yaml.safe_dump(pool))
    time.sleep(2 * MIN_GAP_MS / 1000)
    catalog.heal(lab, "orchestrators-stop", "all")

    def settled() -> bool | None:
        values = etcdctl(lab, "get", "--prefix", "--print-value-only", Keys().machines_prefix)
        return [json.loads(line)["state"] for line in values.splitlines()] == ["ActiveHealthy"] * 2 or None

    control.wait_for("both shards", settled, READY_TIMEOUT_S)
    wait_for_text(lab, Keys().gaps, "start_ms")


def save(lab: Lab, target: Path) -> None:
    target.write_text(json.dumps(stored(lab), indent=1, sort_keys=True) + "\n")


def stored(lab: Lab) -> dict[str, object]:
    items = json.loads(etcdctl(lab, "get", "--prefix", "/bgplb/", "-w", "json"))["kvs"]
    files = (path for path in lab.disk_folder.glob("*/lib/*") if path.suffix in (".json", ".journal"))
    return {
        "store": {b64decode(kv["key"]).decode(): b64decode(kv["value"]).decode() for kv in items},
        "leased": [b64decode(kv["key"]).decode() for kv in items if kv.get("lease")],
        "manifests": {name: (lab.disk_folder / "manifests" / name).read_text() for name in lab.topology.manifests},
        "files": {f"{path.parents[1].name}/{path.name}": path.read_text() for path in files},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release")
    parser.add_argument("--egress", action="store_true", help="record a site with tenants, on the lab's kernel")
    parser.add_argument("--shards", action="store_true", help="also record the site with outages and shards")
    parser.add_argument("--guest", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.guest:
        record(str(arguments.guest / "bin/bgplb"), True, arguments.guest / "results/site.json")
        return
    with tempfile.TemporaryDirectory() as name:
        bgplb, results = install(arguments.release, Path(name)), Path(name) / "results"
        if arguments.egress:
            argv = (sys.executable, "-m", "tests.migrations.record_site", arguments.release, "--guest", name)
            assert usermode.run(argv, results, print, 1200) == 0
            shutil.copyfile(results / "site.json", SITES / f"{arguments.release}-egress.json")
        else:
            record(bgplb, False, SITES / f"{arguments.release}.json", arguments.shards)


if __name__ == "__main__":
    main()
