"""`bgplb node-agent isolate` on a host that has no VRFs yet."""

import json

import pytest
import yaml

from orchestrator.egress.state import EgressState, kernel_state
from orchestrator.process import state_file
from tests.support.config.egress_texts import FABRIC, HEAD, LAN, read
from tests.support.daemons.box import BGPLB, Box

pytestmark = [pytest.mark.slow, pytest.mark.root]
TENANTS = [LAN, LAN | {"name": "dmz", "interface": "tenant2", "vrf": "vrf2", "table": 1002}]


def isolate(box: Box, **settings):
    config = box.folder / "node-agent.yaml"
    config.write_text(yaml.safe_dump(HEAD | {"state_dir": str(box.folder)} | settings))
    return box.run(*BGPLB, "node-agent", "--config", str(config), "isolate", check=False)


def installed(box: Box):
    return {
        (family, route["type"], int(route["table"]), route["metric"])
        for family in ("ipv4", "ipv6")
        for route in json.loads(box.run("ip", f"-{family[-1]}", "-j", "route", "show", "table", "all").stdout)
        if route.get("protocol") == "77" and route["dst"] == "default"
    }


def routes_of_the_agent(tenants):
    routes = kernel_state(read(tenants=tenants).egress, EgressState(), None).routes
    return {(each.family, each.kind, each.table, each.metric) for each in routes if each.kind == "unreachable"}


def test_it_installs_the_routes_that_the_agent_wants_and_can_be_repeated(box: Box):
    for tenants in (TENANTS[:1], TENANTS, TENANTS):
        done = isolate(box, egress=FABRIC | {"tenants": tenants})
        assert (done.returncode, done.stderr) == (0, "")
        assert installed(box) == routes_of_the_agent(tenants)
    assert done.stdout == "isolated routing tables: 1001, 1002\n"


@pytest.mark.parametrize("settings", [{}, {"egress": FABRIC}], ids=["no egress", "gateway"])
def test_it_does_nothing_without_tenants(box: Box, settings):
    state_file.save(box.folder / "egress.json", EgressState(tables=(1001,)))
    done = isolate(box, **settings)
    assert (done.returncode, done.stdout, installed(box)) == (0, "", set())


def test_an_invalid_file_is_reported_and_the_saved_tables_are_isolated(box: Box):
    state_file.save(box.folder / "egress.json", EgressState(tables=(1001, 1002)))
    done = isolate(box, egress=FABRIC | {"tenants": [LAN | {"table": "x"}]})
    assert (done.returncode, installed(box)) == (3, routes_of_the_agent(TENANTS))
    assert "egress.tenants[0].table" in done.stderr
    assert "last used: 1001, 1002" in done.stderr


def test_a_damaged_state_file_is_reported_and_left_for_the_agent(box: Box):
    (box.folder / "egress.json").write_text("{")
    done = isolate(box, name="")
    assert done.returncode == 3
    assert "egress.json" in done.stderr and "no tenant is isolated" in done.stderr
    assert (box.folder / "egress.json").read_text() == "{"


def test_a_foreign_route_in_one_table_is_named_and_does_not_stop_the_others(box: Box):
    box.run("ip", "route", "add", "blackhole", "default", "table", "1001", "metric", "4000000000")
    done = isolate(box, egress=FABRIC | {"tenants": TENANTS})
    assert done.returncode == 6
    assert "in table 1001 belongs to another program" in done.stderr
    assert routes_of_the_agent(TENANTS[1:]) < installed(box)
