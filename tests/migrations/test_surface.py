"""The released commands, flags, JSON keys, fields, chart values, metrics, routes and Python API still exist.

surface.txt is what surface.py prints for the releases. To add one: `python -m tests.migrations.test_surface VERSION`.
"""

import asyncio
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from packaging.version import Version

from orchestrator.store.port import Put
from tests.migrations.stored import SITES
from tests.support.etcd.cluster import free_ports, need_etcd, patient_store, running
from tests.support.releases import REPOSITORY, install

RELEASED = Path(__file__).with_name("surface.txt")


async def restore(endpoints, sites):
    store = patient_store(endpoints)
    for name in sites:
        await store.txn([], SITES[name].puts(f"/{name}/", leased=True))
    # The orchestrator waits for this agent, so its status has `unrenewed` for seconds instead of for one heartbeat.
    await store.txn([], [Put("/empty/heartbeats/node/gw-a", b'{"schema": 1, "idle": true}')])
    await store.close()


def surface_of(python, source, sites):
    need_etcd()
    with running(1) as etcd:
        asyncio.run(restore(etcd.endpoints, sites))
        argv = [python, "-I", RELEASED.with_suffix(".py"), source, etcd.endpoints[0], str(free_ports(1)[0])]
        return set(subprocess.check_output([*argv, *(f"/{name}/" for name in sites)], text=True).splitlines())


@pytest.mark.servers
def test_public_interface_loses_no_released_item_and_gains_no_required_field():
    released, current = set(RELEASED.read_text().splitlines()), surface_of(sys.executable, REPOSITORY, SITES)
    assert sorted(item for item in released - current if not item.endswith(" required")) == []
    parents = {item.removesuffix(": object") for item in released}
    required = (item for item in current - released if item.endswith(" required"))
    assert sorted(item for item in required if item.rpartition(".")[0] in parents) == []


if __name__ == "__main__":
    release, items = sys.argv[1], set(RELEASED.read_text().splitlines())
    readable = [site for site in SITES if Version(site.partition("-")[0]) <= Version(release)]
    with tempfile.TemporaryDirectory() as folder:
        install(release, Path(folder))
        items |= surface_of(f"{folder}/bin/python", f"{folder}/source", readable)
    RELEASED.write_text("".join(f"{item}\n" for item in sorted(items)))
