"""Real daemons report their host's warnings to status, and keep tunnels out of their host's networks."""

import json

import pytest

from tests.support.daemons.box import BGPLB, need
from tests.support.daemons.saved_state import write_saved_state

pytestmark = [pytest.mark.slow, pytest.mark.root]


def test_status_names_each_daemon_whose_disk_is_nearly_full(box):
    box.etcd()
    disk = box.folder / "disk"
    disk.mkdir()
    box.run("sh", "-ec", f"mount -t tmpfs -o size=10m none {disk}; head -c 9900k /dev/zero >{disk}/other")
    roles = "orchestrator", "edge-agent"
    configs = [box.config(role, state_dir=str(disk / role)) for role in roles]
    for role, config in zip(roles, configs, strict=True):
        box.bgplb(role, config)

    def status():
        return json.loads(
            box.run(*BGPLB, "status", "-o", "json", "--config", str(configs[0]), check=False).stdout or "{}"
        )

    box.wait(lambda: {each["host"] for each in status().get("warnings", ())} == set(roles), "both warnings")
    verdict = status()["verdict"]
    assert verdict["word"] == "DEGRADED"
    assert any(
        each.startswith(f"edge-agent: the disk of {disk}/edge-agent is nearly full") for each in verdict["reasons"]
    )
    box.run("rm", f"{disk}/other")
    box.wait(lambda: "warnings" not in status(), "the end of the warnings")


def test_edge_agent_refuses_a_tunnel_address_that_belongs_to_its_default_router(box):
    need("wireguard-go")
    box.run("sh", "-ec", """ip link add lan up type veth peer name far; ip link set far up
        ip address add 10.77.0.9/24 dev lan; ip route add default via 10.77.0.1""")  # fmt: skip
    write_saved_state(box, "edge-agent")
    agent = box.bgplb("edge-agent", box.config("edge-agent"))
    box.wait(lambda: "bgplb-g1" in box.links(), "the harmless tunnel")
    assert "bgplb-g0" not in box.links()
    assert any("10.77.0.1 is that of this host's router" in each["what"] for each in agent.events("problem"))
