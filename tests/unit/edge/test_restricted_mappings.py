"""Port mappings with lists and limits: their validation, their size, and what an edge confirms."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from fsm.health.availability import path_conditions
from fsm.health.served import availability
from fsm.records import EdgePool, EdgeReport, GatewayObservation, PoolSpec
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import PortMapping, digest
from fsm.records.outbound import SourceNat
from fsm.server.core import services_of, unproved
from orchestrator.agent.validation import check_pool
from orchestrator.dns.observer import targets_of
from orchestrator.leader.transactions import chunks
from orchestrator.manifests.forwarding import PortMappingSpec
from orchestrator.store.schema.records import decode, encode
from tests.support.agents.edge_world import EdgeWorld, serving
from tests.support.agents.edge_world import command as pool_command
from tests.support.fsm.exposed_ports import gateway

OPEN = PortMapping("", "tcp", 80, 80, "10.79.0.1")
RESTRICTED = replace(OPEN, port=22, end_port=22, sources=("203.0.113.0/24",))
MIXED = (RESTRICTED, OPEN, replace(RESTRICTED, protocol="udp"))
COMMAND = EdgePool(("10.79.0.1/32",), "gw-a", 1, port_mappings=MIXED)


def test_digest_is_that_of_release_0_3_0_until_a_list_or_source_nat_is_added():
    assert digest((OPEN,)) == "bbeaeb37b8840621"
    listed, translated = (replace(OPEN, sources=("10.0.0.0/8",)),), (SourceNat("10.79.0.1/32", ""),)
    assert (
        len({"", digest((OPEN,)), digest(listed), digest((OPEN,), False, translated), digest((), False, translated)})
        == 5
    )


def test_manifest_normalises_its_list_and_rejects_a_null_one():
    stated = {"protocol": "TCP", "port": 22, "to": "fd79::1"}
    spec = PortMappingSpec.model_validate(stated | {"sources": ["2001:DB8::7", "2001:db8::7/128", "::/0"]})
    assert spec.record().sources == ("2001:db8::7/128", "::/0")
    with pytest.raises(ValueError, match="sources"):
        PortMappingSpec.model_validate(stated | {"sources": None})


@pytest.mark.parametrize(("mappings", "listed"), [(1, 1024), (64, 0)])
def test_failover_of_many_pools_with_long_lists_or_many_ports_is_split_to_fit_etcd(mappings, listed):
    sources = tuple(f"2001:db8:1111:2222:3333:4444:5555:{0x1000 + n:x}/128" for n in range(listed))
    mapping = PortMapping("2001:db8:1111:2222::1", "tcp", 80, 80, "fd79::1", sources)
    command = replace(COMMAND, port_mappings=(mapping,) * mappings)
    batch = SimpleNamespace(writes=[SimpleNamespace(key=None, value=command)], unchanged=())
    assert max(map(len, chunks([batch] * 200))) * len(encode(command)) < 1.5 * 2**20


REFS = (ListRef("spam", "ab" * 12, 7),)
NEWER_FIELDS = {
    "deny": ("192.0.2.0/24",),
    "allow_lists": REFS,
    "deny_lists": REFS,
    "client_connections": 5,
    "client_rate": 5,
}


def test_several_mappings_keep_their_digest():
    assert digest(MIXED) == "2bfe1bf043693674"


@pytest.mark.parametrize("field", NEWER_FIELDS)
def test_each_restriction_is_stored_and_confirmed(field):
    newer = replace(OPEN, port=79, **{field: NEWER_FIELDS[field]})
    command = replace(COMMAND, port_mappings=(newer, *MIXED))
    check_pool(command)
    assert decode(encode(command), EdgePool) == command
    assert digest((newer,)) != digest((newer.unrestricted(),))


@pytest.mark.parametrize("field", NEWER_FIELDS)
def test_servers_do_not_probe_a_port_that_may_drop_them(field):
    mappings = OPEN, replace(OPEN, port=81, end_port=81, **{field: NEWER_FIELDS[field]})
    services = services_of([PoolSpec("web", "", ("10.79.0.1/32",), "home", port_mappings=mappings)])
    assert [each.port for each in targets_of("vps-2", ["192.0.2.2"], services)] == [80]


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"deny": ("::/0",)}, "not an IPv4 prefix"),
        ({"deny_lists": (ListRef("spam", "../edge"),)}, "not a digest"),
        ({"client_rate": -1}, "not within"),
        ({"client_rate_period_s": 7}, "period"),
    ],
)
def test_an_edge_rejects_invalid_lists_and_limits(fields, error):
    with pytest.raises(ValueError, match=error):
        check_pool(replace(COMMAND, port_mappings=(replace(OPEN, **fields),)))


def test_manifest_states_a_limit():
    stated = {"protocol": "TCP", "port": 80, "to": "10.79.0.1", "limit": {"connections": 9, "rate": "20/m"}}
    expected = replace(OPEN, client_connections=9, client_rate=20, client_rate_period_s=60)
    assert PortMappingSpec.model_validate(stated).record() == expected


@pytest.mark.parametrize("change", [*NEWER_FIELDS.items(), ("sources", ()), ("end_port", 23)], ids=lambda each: each[0])
async def test_a_port_is_served_while_only_its_filters_are_not_yet_installed(tmp_path, change):
    before = replace(RESTRICTED, to="192.0.2.1")
    after = replace(before, **dict([change]))
    world = EdgeWorld(tmp_path)
    async with serving(world):
        world.agent.reporter.mapped = {"web": digest((before,))}
        for epoch, mapping in enumerate((before, after), 2):
            command = pool_command("gw-a", epoch, port_mappings=(mapping,))
            world.deliver(("web", command))
            report = await world.confirmed(command)
    spec = PoolSpec("web", "", command.prefixes, "home", port_mappings=(after,))
    has_same_ports = after.ports == before.ports
    (condition,) = path_conditions(spec, gateway(), ["edge-1"], {"edge-1": report})
    assert condition.type == ("FiltersPending" if has_same_ports else "PathBlocked")
    assert availability("ACTIVE_HEALTHY", "gw-a", {condition.type: ""}).served == has_same_ports
    edge = EdgeReport("i", {"gw-a": GatewayObservation(probe="passing")})
    assert bool(unproved(services_of([spec]), edge, {"web": report})) != has_same_ports
