"""`bgplb manifests check` shows what changes, in the words of the manifest."""

from dataclasses import replace

import pytest

from fsm.keys import DesiredKey
from fsm.records import EdgeGatewaySpec, EdgeSpec, EgressPolicySpec, HealthCheck, NetworkGatewaySpec, PoolSpec
from fsm.records.address_lists import LIST_TYPE
from fsm.records.forwarding import Forward, PortMapping
from fsm.records.outbound import Outbound, SourceNat
from fsm.records.specs import LabelRequirement
from orchestrator.client.manifests import manifest_fields, spec_changes
from orchestrator.config.problems import inner_models
from orchestrator.manifests.egress import NetworkEgressPolicyManifestSpec, NetworkGatewayManifestSpec
from orchestrator.manifests.folder import read_folder
from orchestrator.manifests.forwarding import ForwardSpec, PortMappingSpec
from orchestrator.manifests.groups import EdgeGatewayManifestSpec
from orchestrator.manifests.outbound import OutboundSpec
from orchestrator.manifests.pools import EIPPoolSpec, HealthCheckSpec
from tests.support.cli.exposing import HOST, expose, folder
from tests.support.cli.fakes import KEYS

__all__ = ["folder"]

MAPPING = PortMapping("", "tcp", 80, 80, "10.79.0.1", deny=tuple(f"198.51.100.{n}/32" for n in range(200)))
FORWARD, CHECK = Forward("10.79.0.1", "tcp", 80, 80, HOST, 8080), HealthCheck("10.79.0.1", 80)
POOL = PoolSpec("web", "", ("10.79.0.1/32",), "g", port_mappings=(MAPPING,), forwards=(FORWARD,), gateways=("a", "b"))
GROUP = EdgeGatewaySpec("g", (EdgeSpec("edge-1", "203.0.113.1", 64512),), ("a", "b"), 64513)


def paths_of(model, prefix=""):
    for name, field in model.model_fields.items():
        path, inner = prefix + (field.alias or name), inner_models(field.annotation)
        yield path
        yield from paths_of(inner[0], f"{path}.") if inner else ()


ANNOTATIONS = "annotations.bgplb/open-ports annotations.bgplb/inheriting-ports"


@pytest.mark.parametrize(
    ("record", "model", "not_declared"),
    [
        (
            POOL,
            EIPPoolSpec,
            "name deleted empty leaving locator schema deletedBy services hiddenByChoice " + ANNOTATIONS,
        ),
        (
            GROUP,
            EdgeGatewayManifestSpec,
            "name slots leaving deleted edgeNumbers ipv6 schema cordoned nodesNotReady pods hostBackends lanUnknown",
        ),
        (NetworkGatewaySpec("n", "p", "", ()), NetworkGatewayManifestSpec, "name schema"),
        (MAPPING, PortMappingSpec, ""),
        (FORWARD, ForwardSpec, ""),
        (CHECK, HealthCheckSpec, "nodePort"),
        (Outbound(), OutboundSpec, ""),
    ],
)
def test_every_declared_field_has_its_name_in_the_manifest(record, model, not_declared):
    assert manifest_fields(record).keys() - set(paths_of(model)) == set(not_declared.split())


def test_every_field_of_a_policys_manifest_is_named():
    assert set(paths_of(NetworkEgressPolicyManifestSpec)) <= manifest_fields(EgressPolicySpec("a.b", "v", "x")).keys()


@pytest.mark.parametrize(
    ("changes", "lines"),
    [
        ({"forwards": (replace(FORWARD, to_port=8123),)}, ["forwards[10.79.0.1:80/tcp].toPort: 8080 -> 8123"]),
        (
            {"port_mappings": (replace(MAPPING, deny=(*MAPPING.deny[:-1], "192.0.2.7/32"), client_rate=5),)},
            [
                "portMappings[80/tcp].deny: - 198.51.100.199/32",
                "portMappings[80/tcp].deny: + 192.0.2.7/32",
                "portMappings[80/tcp].limit.rate: (none) -> 5/s",
            ],
        ),
        (
            {"forwards": ()},
            [f"forwards: - {{address: 10.79.0.1, protocol: TCP, port: 80, endPort: 80, to: {HOST}, toPort: 8080}}"],
        ),
        (
            {"health_check": replace(CHECK, tls=True)},
            ["healthCheck: (none) -> {address: 10.79.0.1, port: 80, scheme: HTTPS}"],
        ),
        (
            {"outbound": Outbound((SourceNat("192.168.1.20/32", "10.79.0.1"),))},
            ["outbound: (none) -> {sources: [192.168.1.20/32], addresses: [10.79.0.1]}"],
        ),
        (
            {"service_selectors": ((LabelRequirement("app", "In", ("web",)),),)},
            ["serviceAllocation.serviceSelectors: + [app In [web]]"],
        ),
        ({"gateways": ("b", "a")}, ["gateways: now in the order b, a"]),
        ({"manual": True, "hold": True}, ["hold: false -> true", "failover: Automatic -> Manual"]),
    ],
)
def test_change_of_a_pool(changes, lines):
    assert list(spec_changes(POOL, replace(POOL, **changes), {})) == lines


def test_change_of_an_edge_gateway():
    edges = (replace(GROUP.edges[0], asn=64999),)
    assert spec_changes(GROUP, replace(GROUP, edges=edges, mtu=1400, declared_lans={"home": ("a",)}), {}) == (
        "edges[edge-1].asn: 64512 -> 64999",
        "tunnel.mtu: 1280 -> 1400",
        "lans[home].gateways: + a",
    )


def test_check_shows_the_ranges_that_a_long_list_gains_and_loses(folder, cli_site, bgplb, tmp_path):
    def deny(numbers):
        (file := tmp_path / "drop.txt").write_text("".join(f"198.18.{n}.1\n" for n in numbers))
        expose(folder, f"443 --to {HOST} --deny-file {file}")
        return read_folder(folder)

    before = deny(range(100))
    for pool in before.pools:
        cli_site.put(KEYS.spec("EIPPool", pool.name), pool)
    for each in before.address_lists.values():
        cli_site.put(KEYS.path(DesiredKey("edge", "edge-1", LIST_TYPE, each.digest)), each.packed)
    deny(range(1, 125))
    shown = bgplb("manifests", "check", str(folder)).stdout
    for change in ("- 198.18.0.1", "+ 198.18.100.1", "+ 5 more ranges"):
        assert f"    portMappings[443/tcp].denyLists: {change}\n" in shown
    assert "198.18.50.1" not in shown
