"""A manifest folder is accepted or rejected as a whole, with exact error messages."""

import pytest

from fsm.records import EdgeGatewaySpec, EdgeSpec, LabelRequirement, PoolSpec
from tests.support.config.manifests import GROUP, read, refusal
from tests.support.config.refusals import FIRST, GROUPS, ONE
from tests.support.config.texts import EDGE_GATEWAY, ONE_EDGE, POOL, edges_text


def test_example_pool_and_edge_gateway_manifests_are_accepted() -> None:
    intent = read({"a.yaml": EDGE_GATEWAY, "b.yml": POOL})
    assert intent.problems == ()
    assert intent.pools == (
        PoolSpec(
            name="external-ip-pool-1",
            aggregate="192.0.2.0/24",
            addresses=("192.0.2.0/26",),
            gateway_ref="edge-gateway",
            auto_assign=False,
            advertise_when_empty=True,
            namespaces=("ingress-system",),
            priority=10,
        ),
    )
    assert intent.edge_gateways == (
        EdgeGatewaySpec(
            name="edge-gateway",
            edges=(EdgeSpec("edge-1", "203.0.113.1", 64512),),
            gateways=("gw-a", "gw-b"),
            gateway_asn=64513,
        ),
    )


def test_every_field_of_an_edge_gateway_reaches_the_record() -> None:
    text = EDGE_GATEWAY + (
        "  tunnel: {mtu: 1400, keepaliveSeconds: 10, portBase: 40000, ipv4: 10.64.0.0/15, ipv6: 'fd01::/48',\n"
        "           probe: {ipv4: 10.66.0.0/23, ipv6: 'fd02::/64'}}\n"
        "  bgp: {holdTimeSeconds: 9}\n"
        "  failover: {profile: wan, preempt: true, preemptDelaySeconds: 60, onStoreLoss: hold, suspectAction: move,\n"
        "             drainLingerMilliseconds: 700, connectionDrainSeconds: 90}\n"
        "  standbys: 2\n"
        "status: {whatever: [1, 2]}\n"
    )
    intent = read({"a.yaml": text, "b.yaml": POOL + "  hold: true\n"})
    assert intent.problems == ()
    assert intent.pools[0].hold
    assert intent.edge_gateways[0] == EdgeGatewaySpec(
        name="edge-gateway",
        edges=(EdgeSpec("edge-1", "203.0.113.1", 64512),),
        gateways=("gw-a", "gw-b"),
        gateway_asn=64513,
        mtu=1400,
        keepalive_s=10,
        port_base=40000,
        tunnel_ipv4="10.64.0.0/15",
        tunnel_ipv6="fd01::/48",
        probe_ipv4="10.66.0.0/23",
        probe_ipv6="fd02::/64",
        hold_time_s=9,
        profile="wan",
        preempt=True,
        preempt_delay_s=60,
        suspect_action="move",
        drain_linger_ms=700,
        connection_drain_s=90,
        standbys=2,
    )


@pytest.mark.parametrize("count", [2, 64])
def test_edge_gateway_accepts_several_edges_with_their_own_asns(count: int) -> None:
    intent = read({"a.yaml": EDGE_GATEWAY.replace(ONE_EDGE, edges_text(count)), "b.yaml": POOL})
    assert intent.problems == ()
    edges = intent.edge_gateways[0].edges
    assert edges == tuple(EdgeSpec(f"edge-{n}", f"203.0.113.{n}", 64600 + n) for n in range(1, count + 1))


def test_gateways_may_have_the_names_of_nodes() -> None:
    intent = read({"a.yaml": EDGE_GATEWAY.replace("gw-b", "worker-1.example.com"), "b.yaml": POOL})
    assert intent.problems == ()
    assert intent.edge_gateways[0].gateways == ("gw-a", "worker-1.example.com")


def test_pool_auto_assign_defaults_to_false() -> None:
    intent = read({"a.yaml": EDGE_GATEWAY, "b.yaml": POOL.replace("  autoAssign: false\n", "")})
    assert not intent.pools[0].auto_assign


def test_pool_namespace_and_service_selectors_are_normalised() -> None:
    selectors = (
        "    namespaceSelectors: [{matchLabels: {team: web}, matchExpressions: [{key: env, operator: Exists}]}]\n"
        "    serviceSelectors: [{matchExpressions: [{key: tier, operator: NotIn, values: [test]}]}]\n"
    )
    intent = read({"a.yaml": EDGE_GATEWAY, "b.yaml": POOL + selectors + "  avoidBuggyIPs: true\n"})
    assert intent.problems == ()
    (pool,) = intent.pools
    assert pool.namespace_selectors == ((LabelRequirement("team", "In", ("web",)), LabelRequirement("env", "Exists")),)
    assert pool.service_selectors == ((LabelRequirement("tier", "NotIn", ("test",)),),)
    assert pool.avoid_buggy_ips


def test_multi_document_file_with_kubernetes_metadata_is_accepted() -> None:
    pool = POOL.replace("metadata:\n", "metadata:\n  uid: abc\n  generation: 2\n  labels: {a: b}\n")
    assert read({"all.yaml": f"---\n{EDGE_GATEWAY}---\n# nothing\n---\n{pool}"}).ok


@pytest.mark.parametrize(("text", "said"), [case[1:] for case in ONE], ids=[case[0] for case in ONE])
def test_invalid_pool_is_rejected_with_one_error(text: str, said: str) -> None:
    found = refusal({"a.yaml": EDGE_GATEWAY, "b.yaml": text})
    assert len(found) == 1
    assert found[0].startswith(f"b.yaml: {said}")


@pytest.mark.parametrize(("text", "said"), [case[1:] for case in GROUPS], ids=[case[0] for case in GROUPS])
def test_invalid_edge_gateway_is_rejected_with_one_error(text: str, said: str) -> None:
    found = refusal({"a.yaml": text, "b.yaml": POOL})
    assert len(found) == 1
    assert found[0].startswith(f"a.yaml: {GROUP}: {said}")


SECOND = POOL.replace("pool-1", "pool-2")


def test_overlapping_pools_are_rejected() -> None:
    second = SECOND.replace("192.0.2.0/26", "192.0.2.32/28")
    third = POOL.replace("pool-1", "pool-3").replace("192.0.2.0/26", "192.0.2.48/28")
    found = refusal({"a.yaml": EDGE_GATEWAY, "b.yaml": POOL, "c.yaml": second, "d.yaml": third})
    assert found == [
        "c.yaml: EIPPool/external-ip-pool-2: spec.addresses[0]: value '192.0.2.32/28': must be a prefix that does "
        "not overlap "
        f"192.0.2.0/26 of {FIRST} in b.yaml",
        "d.yaml: EIPPool/external-ip-pool-3: spec.addresses[0]: value '192.0.2.48/28': must be a prefix that does "
        "not overlap "
        f"192.0.2.0/26 of {FIRST} in b.yaml",
    ]


def test_adjacent_pools_are_accepted() -> None:
    assert read({"a.yaml": EDGE_GATEWAY, "b.yaml": POOL, "c.yaml": SECOND.replace(".0/26", ".64/26")}).ok


def test_object_defined_in_two_files_is_rejected() -> None:
    found = refusal({"a.yaml": EDGE_GATEWAY, "b.yaml": POOL, "c.yaml": f"\n{POOL}"})
    assert found == [
        f"c.yaml:2: {FIRST}: metadata.name: value 'external-ip-pool-1': must be another name: "
        "b.yaml:1 has this one already"
    ]


def test_gateway_or_edge_in_two_groups_is_rejected() -> None:
    other = EDGE_GATEWAY.replace("name: edge-gateway", "name: other").replace("[gw-a, gw-b]", "[gw-c, gw-b]")
    found = refusal({"a.yaml": EDGE_GATEWAY, "b.yaml": other, "c.yaml": POOL})
    assert found == [
        f"b.yaml: EdgeGateway/other: spec.edges[0].name: value 'edge-1': must be a name that is not taken already by "
        f"{GROUP} in a.yaml",
        f"b.yaml: EdgeGateway/other: spec.gateways[1]: value 'gw-b': must be a name that is not taken already by "
        f"{GROUP} in a.yaml",
    ]


@pytest.mark.parametrize("kind", ["TunnelPeer", "RouteAdvertisement"])
def test_manifest_of_a_kind_that_bgplb_writes_is_rejected(kind: str) -> None:
    output = f"apiVersion: networking.example.net/v1alpha1\nkind: {kind}\nmetadata: {{name: x}}\n"
    found = refusal({"a.yaml": EDGE_GATEWAY, "b.yaml": POOL, "c.yaml": output})
    assert found == [
        f"c.yaml: {kind}/x: kind: value '{kind}': must be another kind: bgplb writes this one itself; remove "
        "it "
        "from the folder"
    ]


ODD = [
    (
        "an unknown kind",
        "kind: Service\nmetadata: {name: x}\n",
        "c.yaml:1: kind: value 'Service': must be one of EIPPool, EdgeGat",
    ),
    (
        "no kind",
        "metadata: {name: x}\n",
        "c.yaml:1: kind: missing: must be one of EIPPool, EdgeGateway, NetworkGateway",
    ),
    ("no object", "- 1\n", "c.yaml:1: value 'a list': must be an object with apiVersion, kind, metadata and spec"),
    ("half a line", SECOND[:-30] + "[", "c.yaml:"),
    ("a key twice", SECOND + "kind: EIPPool\n", "c.yaml:16: the key 'kind' is given twice"),
]


@pytest.mark.parametrize(("text", "said"), [case[1:] for case in ODD], ids=[case[0] for case in ODD])
def test_one_bad_file_refuses_the_whole_folder(text: str, said: str) -> None:
    found = refusal({"a.yaml": EDGE_GATEWAY, "b.yaml": POOL, "c.yaml": text})
    assert len(found) == 1
    assert found[0].startswith(said)


@pytest.mark.parametrize("cut", range(30, len(EDGE_GATEWAY) - 20, 7))
def test_truncated_manifest_is_rejected(cut: int) -> None:
    assert refusal({"a.yaml": EDGE_GATEWAY[:cut], "b.yaml": POOL})


def test_empty_manifest_folder_is_an_error_and_deletes_nothing() -> None:
    assert refusal({}) == ["/etc/intent: holds no *.yaml, *.yml or *.json file; an empty folder deletes nothing"]


def test_errors_of_all_manifest_files_are_reported_together() -> None:
    found = refusal(
        {
            "a.yaml": EDGE_GATEWAY + "  tunnel: {mtu: 9000}\n  failover: {profile: slow}\n",
            "b.yaml": POOL.replace("192.0.2.0/26", "192.0.2.1/26"),
            "c.yaml": "kind: Foo\n",
        }
    )
    assert [line.split(": ")[0] for line in found] == ["a.yaml", "a.yaml", "b.yaml", "c.yaml:1"]


def test_failover_profile_is_rejected_unless_its_detection_time_is_below_the_lease_ttl() -> None:
    files = {"a.yaml": EDGE_GATEWAY + "  failover: {profile: wan}\n", "b.yaml": POOL}
    assert read(files, lease_ttl_ms=2000).ok
    assert [str(problem) for problem in read(files, lease_ttl_ms=900).problems] == [
        f"a.yaml: {GROUP}: spec.failover.profile: value 'wan': must be a profile whose detection time, here 900 ms, "
        "is below "
        "lease.ttl_ms, 900 ms"
    ]


def test_a_thousand_pools_are_read_and_checked() -> None:
    many = "".join(
        "---\n"
        + POOL.replace("pool-1", f"pool-{n}")
        .replace("192.0.2.0/24", "20.0.0.0/8")
        .replace("192.0.2.0/26", f"20.{n // 256}.{n % 256}.0/24")
        for n in range(1000)
    )
    intent = read({"a.yaml": EDGE_GATEWAY, "b.yaml": many})
    assert intent.ok
    assert len(intent.pools) == 1000
