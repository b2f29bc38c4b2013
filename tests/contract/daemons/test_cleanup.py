"""`cleanup` removes bgplb's kernel objects, restores changed settings, and leaves foreign objects alone."""

import json

import pytest

from tests.contract.daemons.kernel_objects import add_foreign_objects, owned_objects, sysctls
from tests.sim.invariants import check_foreign_untouched
from tests.support.daemons.box import BGPLB, PYTHON, Box, need
from tests.support.daemons.saved_state import write_saved_state

pytestmark = [pytest.mark.slow, pytest.mark.root]

SHARING = """
import asyncio, pathlib, sys
from orchestrator.process.clock import BootClock
from orchestrator.process.sharing import SyncSupervisor
from dataplane.sync.control import SyncConfig
from dataplane.wireguard.keys import ensure_private_key
ensure_private_key(pathlib.Path(sys.argv[1]))
sync = SyncSupervisor(pathlib.Path("/run/bgplb/sessions"), BootClock(), "1", sys.argv[1])
asyncio.run(sync.ensure(SyncConfig("lan0", "10.10.0.11", ("192.0.2.0/24",))))
"""


def foreign_objects(box: Box) -> dict[str, str]:
    """The foreign objects, as the kernel lists them."""
    routes = json.loads(box.run("ip", "-j", "route", "show", "table", "all").stdout)
    rules = json.loads(box.run("ip", "-j", "-d", "rule", "show").stdout)
    found = {f"route {r['dst']} {r.get('table')}": json.dumps(r) for r in routes if str(r["dst"]).startswith("198.51.")}
    found |= {f"rule {r['priority']}": json.dumps(r) for r in rules if str(r.get("src", "")).startswith("198.51.")}
    found["nft"] = box.run("nft", "list", "table", "inet", "theirs").stdout
    for name in ("lan0", "lan1"):
        link = json.loads(box.run("ip", "-j", "link", "show", name).stdout)[0]
        found[name] = json.dumps([link["ifname"], link["mtu"], link.get("ifalias"), link["address"]])
    return found


@pytest.mark.parametrize("role", ["edge-agent", "node-agent"])
def test_cleanup_removes_own_objects_restores_sysctls_and_keeps_foreign_ones(box: Box, role: str) -> None:
    need("wireguard-go")
    add_foreign_objects(box)
    before, values = foreign_objects(box), sysctls(box)
    write_saved_state(box, role)
    config = box.config(role)
    daemon = box.bgplb(role, config)
    wanted = "route 192.0.2.0/26" if role == "edge-agent" else "rule 10077"
    box.wait(
        lambda: wanted in owned_objects(box) and "nft" in owned_objects(box),
        f"the agent's work: {daemon.log.read_text()}",
    )
    running = box.run(*BGPLB, role, "--config", str(config), "cleanup", check=False)
    assert running.returncode == 6, f"not while the agent runs: {daemon.log.read_text()}"
    assert "another process" in running.stderr
    code, _ = daemon.terminate(20)
    assert code == 0, daemon.log.read_text()
    assert sysctls(box) != values
    box.run("nft", "add table netdev bgplb_fragments")
    box.run(*BGPLB, role, "--config", str(config), "cleanup")
    assert "bgplb" not in box.run("nft", "list tables").stdout
    assert owned_objects(box) == {}
    assert sysctls(box) == values
    assert not check_foreign_untouched(before, foreign_objects(box))
    left = [path.name for path in (box.folder / f"state-{role}").iterdir()]
    assert sorted(left) == ["instance", "wireguard.key"], "who it is, and its key, stay"


@pytest.mark.parametrize("role", ["edge-agent", "node-agent"])
def test_cleanup_of_a_clean_host_changes_nothing(box: Box, role: str) -> None:
    add_foreign_objects(box)
    before, values = foreign_objects(box), sysctls(box)
    for _ in range(2):
        box.run(*BGPLB, role, "--config", str(box.config(role)), "cleanup")
    assert (foreign_objects(box), sysctls(box)) == (before, values)


def test_cleanup_removes_egress_and_conntrack_sync_state(box: Box) -> None:
    add_foreign_objects(box)
    fabric = {"interface": "lan0", "router": "2001:db8:f0::1", "segments": "2001:db8:5000::/36"}
    network = {"vpc": "vpc-1", "name": "lan", "interface": "tenant1", "vrf": "vrf1", "table": 1001}
    config = box.config("node-agent", egress={**fabric, "locator": "2001:db8:500a::/48", "tenants": [network]})
    box.run("ip", "route", "add", "unreachable", "default", "table", "1001", "metric", "4000000000", "proto", "77")
    box.run(PYTHON, "-c", SHARING, str(box.folder / "sync.key"))
    assert ":3780" in box.run("ss", "-Htln").stdout
    (log := box.folder / "state-node-agent" / "translations").mkdir(parents=True)
    (log / "00000001-1772373900000.jsonl.gz").touch()
    box.run(*BGPLB, "node-agent", "--config", str(config), "cleanup")
    assert not log.exists()
    assert owned_objects(box) == {}
    assert box.run("ls", "/run/bgplb/sessions").stdout == ""
    assert ":3780" not in box.run("ss", "-Htuln").stdout
