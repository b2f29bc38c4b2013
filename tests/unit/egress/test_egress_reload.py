"""Attachments follow the configuration file, and are confirmed from kernel state."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import yaml

from dataplane.model import Link
from fsm.egress.view import route_id
from fsm.records import EgressRoute
from orchestrator.agent.problems import Problems
from orchestrator.config.files import load
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.egress.reload import PROBLEM, AttachmentReloader
from orchestrator.egress.state import DEVICE, EgressState, kernel_state
from orchestrator.egress.tenant_checks import node_error, verify_attachments
from tests.support.agents.egress_settings import FABRIC, LAN

CONFIG = FABRIC.model_copy(update={"tenants": (LAN,)})
ROUTE = EgressRoute("vpc-1", "lan", "2001:db8:5001::/48", ("100.64.0.1/32",))
STATE = EgressState({}, {"team.web": ROUTE})
VRF, PORT = Link("vrf1", "vrf", 1500, vrf_table=1001), Link("tenant1", "veth", 1500, master="vrf1")
WANTED = kernel_state(CONFIG, STATE, None)
ACTUAL = replace(WANTED, links={VRF, PORT})


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({}, ""),
        ({"links": {PORT}}, "VRF vrf1 does not exist"),
        ({"links": {VRF, replace(PORT, up=False)}}, "interface tenant1 is down"),
        ({"links": {VRF, replace(PORT, master="")}}, "interface tenant1 is not in VRF vrf1"),
        ({"links": {replace(VRF, vrf_table=7), PORT}}, "VRF vrf1 uses table 7, not 1001"),
        ({"routes": {r for r in WANTED.routes if r.device != DEVICE}}, "no route 0.0.0.0/0 in table 1001"),
        ({"routes": {r for r in WANTED.routes if not r.via}}, "no route to 2001:db8:5000::/36 through eth1"),
        ({"nft": None}, "the nftables rules are not installed"),
    ],
)
def test_egress_verification_names_what_the_kernel_lacks(change, error):
    actual = replace(ACTUAL, **change)
    (found,) = verify_attachments(CONFIG, STATE, WANTED, actual, ())
    assert (found.error or node_error(CONFIG, WANTED, actual)) == error


def test_egress_route_is_reported_until_it_has_left_the_kernel():
    before, empty = verify_attachments(CONFIG, STATE, WANTED, ACTUAL, ()), kernel_state(CONFIG, EgressState(), None)
    assert verify_attachments(CONFIG, EgressState(), empty, ACTUAL, before)[0].route == route_id("team.web", ROUTE)
    assert verify_attachments(CONFIG, EgressState(), empty, empty, before)[0].route == ""


async def test_egress_attachments_are_reloaded_only_from_a_complete_and_valid_config_file(tmp_path):
    path, applied, problems = tmp_path / "node-agent.yaml", [], Problems(lambda *_, **__: None)

    def write(**egress):
        settings = {"name": "node-1", "etcd": {"endpoints": ["http://127.0.0.1:1"]}, "lan": {"address": "10.0.0.1"}}
        path.write_text(yaml.safe_dump(settings | {"egress": CONFIG.model_dump(mode="json") | egress}))

    async def problem():
        await reloader.poll()
        await reloader.poll()
        return problems.get(PROBLEM)

    write(tenants=[])
    reloader = AttachmentReloader(SimpleNamespace(problems=problems), path, load(path, NodeAgentConfig), applied.append)
    await reloader.poll()
    write(tenants=[LAN.model_dump() | {"table": 254}])
    assert str(path) in await problem() and "table" in problems.get(PROBLEM)
    write(mtu=9000)
    assert "restart" in await problem()
    path.unlink()
    assert "cannot be read" in await problem()
    write()
    assert (await problem(), applied) == ("", [(LAN,)])
