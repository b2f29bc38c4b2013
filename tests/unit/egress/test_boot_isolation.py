"""Which routing tables are isolated at boot, on a fake kernel.

tests/contract/daemons/test_isolation.py has the real one.
"""

from pathlib import Path

import pytest
import yaml

from dataplane.errors import KernelRefused
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.daemons import isolation
from orchestrator.daemons.agents import EGRESS_STATE
from orchestrator.egress.state import LAST_RESORT_METRIC, EgressState
from orchestrator.process import state_file
from tests.support.config.egress_texts import FABRIC, HEAD, LAN

TENANTS = [LAN, LAN | {"name": "dmz", "interface": "tenant2", "vrf": "vrf2", "table": 1002}]


class Host:
    """`saved` has the agent's state files by folder."""

    def __init__(self, folder):
        self.file, self.added, self.saved, self.error = folder / "node-agent.yaml", [], {}, None

    async def routes(self, table):
        return [route for route in self.added if route.table == table]

    async def change_routes(self, ops):
        if self.error:
            raise self.error
        self.added += [op.route for op in ops]

    async def close(self):
        pass

    def load(self, path, type_, default):
        assert (path.name, type_) == (EGRESS_STATE, EgressState)
        if isinstance(state := self.saved.get(path.parent, default), Exception):
            raise state
        return state

    def isolate(self, **settings):
        self.file.write_text(yaml.safe_dump(HEAD | settings))
        return isolation.isolate(self.file)

    def assert_isolated(self, *tables):
        routes = sorted((each.table, each.prefix, each.kind, each.metric) for each in self.added)
        assert routes == [(x, to, "unreachable", LAST_RESORT_METRIC) for x in tables for to in ("0.0.0.0/0", "::/0")]


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path)
    monkeypatch.setattr(isolation, "Netlink", lambda: host)
    monkeypatch.setattr(state_file, "load", host.load)
    return host


def test_each_tenant_is_isolated_once_in_both_ip_versions(host):
    assert (host.isolate(), host.added) == ((), [])
    assert host.isolate(egress=FABRIC | {"tenants": TENANTS[:1]}) == (1001,)
    assert host.isolate(egress=FABRIC | {"tenants": TENANTS}) == (1001, 1002)
    host.assert_isolated(1001, 1002)
    host.added.clear()
    host.isolate(egress=FABRIC | {"tenants": TENANTS})
    host.assert_isolated(1001, 1002)


@pytest.mark.parametrize(("state_dir", "table"), [("/srv/own", 7), ("own", 8), ("/srv/\0", 8), (5, 8)])
def test_with_an_invalid_file_the_saved_tables_are_isolated(host, state_dir, table):
    host.saved = {Path("/srv/own"): EgressState(tables=(7,)), Path("/var/lib/bgplb"): EgressState(tables=(8,))}
    with pytest.raises(BgplbError, match=f"last used: {table}") as failed:
        host.isolate(name="", state_dir=state_dir)
    assert failed.value.code == ExitCode.BAD_INPUT
    host.assert_isolated(table)


def test_a_failure_to_isolate_is_never_silent(host):
    with pytest.raises(BgplbError, match="last used: none"):
        isolation.isolate(host.file)
    host.saved = {Path("/var/lib/bgplb"): state_file.StateFileError("damaged")}
    with pytest.raises(BgplbError, match="no tenant is isolated") as damaged:
        host.isolate(name="")
    host.error = KernelRefused(1, "to add a route")
    with pytest.raises(BgplbError, match="not all tenants") as refused:
        host.isolate(egress=FABRIC | {"tenants": TENANTS})
    assert (damaged.value.code, refused.value.code) == (ExitCode.BAD_INPUT, ExitCode.REFUSED)
