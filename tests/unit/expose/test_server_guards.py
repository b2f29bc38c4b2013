"""The guards of `expose` and `join --role server` on a site with several servers, and what status says."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from fsm.records import PoolSpec
from fsm.records.forwarding import PortMapping
from fsm.records.usage import MAX_USES, PortUse, UsageReport
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.files import load
from orchestrator.config.problems import ConfigError
from orchestrator.expose import saving
from orchestrator.manifests.folder import read_folder
from orchestrator.manifests.manifests import API_VERSION
from orchestrator.site.join.protocol import SiteExposures
from orchestrator.site.servers.exposures import ports_to_keep, site_exposures
from orchestrator.store.port import Put
from orchestrator.store.schema.records import encode
from tests.support.cli.fakes import KEYS, InstantClock
from tests.support.etcd.fake import FakeEtcd

GROUP = f"""apiVersion: {API_VERSION}
kind: EdgeGateway
metadata: {{name: default}}
spec:
  edges: [{{name: one, endpoint: 203.0.113.1, asn: 64512}}, {{name: two, endpoint: 203.0.113.2, asn: 64512}}]
  gateways: []
  gatewayASN: 64513
  failover: {{decidedBy: edges}}
"""
ONE = UsageReport(addresses=("203.0.113.1", "2001:db8::1"))
TWO = UsageReport((PortUse("tcp", 443, 443), PortUse("udp", 50, 60, "10.0.0.4", "of Docker")), addresses=("10.0.0.4",))
"""Behind 1:1 NAT, and without IPv6."""
WEB = PortMapping("", "tcp", 443, 443, "10.79.0.1")
POOL = PoolSpec("web", "", ("10.79.0.1/32",), "default", port_mappings=(WEB,))
EXPOSED = SiteExposures([WEB], {WEB.to: "web"})


@pytest.fixture
def expose(tmp_path):
    """Return a function that runs the command, and returns its output and the saved mappings."""
    (folder := tmp_path / "manifests").mkdir()
    (folder / "site.yaml").write_text(GROUP)
    settings = f"name: one\netcd: {{endpoints: ['http://127.0.0.1:1']}}\nmanifests: {folder}\n"
    (tmp_path / "orchestrator.yaml").write_text(settings)

    def run(words, code=0, two=TWO, key=None):
        etcd = FakeEtcd(InstantClock())
        etcd.commit([Put(KEYS.usage("one"), encode(ONE)), Put(key or KEYS.usage("two"), encode(two))])
        env = Environment(open_store=lambda *_: etcd.client(), etc=tmp_path, run=tmp_path)
        result = CliRunner().invoke(app, ["expose", *words.split(), "--to=gateway", "--wait=0"], obj=env)
        assert result.exit_code == code, result.output
        return result.output, [each for pool in read_folder(folder).pools for each in pool.port_mappings]

    return run


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("80,443/tcp", "port 443/tcp is in use on two (see"),
        ("443/tcp --address 203.0.113.2", "port 443/tcp is in use on two"),
        ("55-70/udp", "port 55-60/udp is in use on two by the NAT rule of Docker"),
    ],
)
def test_a_port_that_another_server_uses_is_refused(expose, words, text):
    output, saved = expose(words, 6)
    assert text in output and not saved


@pytest.mark.parametrize(
    ("words", "state", "text"),
    [
        ("443/udp", {}, "created"),
        ("443/tcp --address 203.0.113.1", {}, "created"),
        ("80/tcp --address 203.0.113.2", {}, "behind 1:1 NAT"),
        ("443/tcp --ipv6", {}, "two has no IPv6 address, and skips 443/tcp"),
        ("443/tcp", {"two": replace(TWO, kept=TWO.ports)}, "two keeps 443/tcp"),
        ("443/tcp", {"key": KEYS.usage("other")}, "two was not checked, because it is down"),
        ("443/tcp", {"key": KEYS.agent("edge", "two")}, "two was not checked, because it has only just started"),
        ("80/tcp", {"two": replace(TWO, ports=TWO.ports * MAX_USES).truncated()}, "is incomplete"),
        ("80/tcp", {"two": replace(TWO, networks=("nonsense",))}, "is incomplete"),
    ],
)
def test_other_exposures_are_saved_with_a_note_on_each_server_that_is_left_out(expose, words, state, text):
    output, saved = expose(words, **state)
    assert text in output and saved and output.count("note:") == (text != "created")


def test_a_pool_address_avoids_the_networks_of_all_servers(expose):
    two = replace(TWO, networks=("10.79.0.0/16",))
    assert "a network of two" in expose("80/tcp --pool-address 10.79.0.9", 3, two)[0]
    assert expose("80/tcp", two=two)[1][0].to == "10.179.0.1"


def test_a_conflict_on_an_earlier_port_of_the_pool_does_not_undo_a_new_one(tmp_path):
    (tmp_path / "site.yaml").write_text(GROUP)
    change = saving.Change({}, replace(POOL, port_mappings=(WEB, replace(WEB, protocol="udp"))), POOL, b"")
    fault = {"kind": "in-use", "detail": "", "fix": ""}
    saving.undo_if_in_use(tmp_path, [change], [[("two", fault | {"mapping": "443/tcp"})]], lists=None)
    with pytest.raises(BgplbError, match="as before"):
        saving.undo_if_in_use(tmp_path, [change], [[("two", fault | {"mapping": "443/udp"})]], lists=None)


async def test_a_joining_server_learns_the_ports_of_a_cluster():
    etcd = FakeEtcd(InstantClock())
    etcd.commit([Put(KEYS.spec("EIPPool", "web"), encode(POOL))])
    store = etcd.client()
    store.aclose = store.close
    server = SimpleNamespace(kubernetes=True, group="default")
    assert await site_exposures(server, SimpleNamespace(store=lambda: store)) == EXPOSED


def test_a_join_is_refused_unless_the_host_may_keep_its_ports():
    said = []
    exposed = SiteExposures([WEB, PortMapping("", "udp", 1, 55, WEB.to), replace(WEB, to="fd79::1")])
    with pytest.raises(BgplbError, match=r"(?s)443/tcp is in use.*of Docker.*--keep-used-ports"):
        ports_to_keep(exposed, TWO, said.append, keep=False)
    with pytest.raises(BgplbError, match="of the pool web lies in"):
        ports_to_keep(EXPOSED, replace(ONE, networks=("10.0.0.0/8",)), said.append, keep=True)
    assert ports_to_keep(EXPOSED, replace(ONE, routes=("10.0.0.0/8",)), said.append, keep=False) == ()
    assert ports_to_keep(exposed, TWO, said.append, keep=True) == ("443/tcp", "50-55/udp")
    assert "no IPv6 address" in said[0]
    with pytest.raises(BgplbError, match="lacks the site's exposures"):
        ports_to_keep(None, TWO, said.append, keep=True)


@pytest.mark.parametrize("port", ["443", "0/tcp", "9-8/udp", "65536/tcp"])
def test_an_invalid_kept_port_is_named(tmp_path, port):
    (file := tmp_path / "edge.yaml").write_text(f"name: one\nkept_ports: [{port}]\n")
    with pytest.raises(ConfigError, match=rf"kept_ports.*{port}.*443/tcp"):
        load(file, EdgeAgentConfig)
