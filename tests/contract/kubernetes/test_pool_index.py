"""Validation against the index gives the same results and errors as validating everything."""

from unittest.mock import patch

from hypothesis import strategies as st

from orchestrator.kube.api.resources import NETWORK_GATEWAYS
from orchestrator.kube.inputs.source import AcceptedNames, PoolIndex, build_intent
from orchestrator.manifests import limits, rules
from orchestrator.manifests.manifests import EIPPool
from tests.support.kubernetes.custom_resources import GROUP, LEASE_MS, group, make_object, pool
from tests.support.shares import given_in_shares

NAMES = "abcde"
ADDRESSES = [f"192.0.2.{n}/32" for n in range(1, 9)]
ADDRESSES += ["192.0.2.0/30", "192.0.2.3-192.0.2.5", "2001:db8::/48", "2001:db8::/64", "10.9.0.1/32", "nonsense"]
METADATA = [{}] * 8 + [{"finalizers": ()}, {"deletion_timestamp": "2030-03-17T11:00:00Z"}]
FIELDS = [{}] * 4 + [{"gatewayRef": "other"}, {"failover": "PerEdge"}, {"hold": True}]


def random_object(random, kind, name):
    if kind == "EIPPool":
        addresses = random.sample(ADDRESSES, random.choice([1, 1, 2]))
        spec = {"addresses": addresses, "gatewayRef": "group"} | random.choice(FIELDS)
        if random.random() < 0.25:
            spec["portMappings"] = [{"protocol": "TCP", "port": 443, "to": addresses[0].partition("/")[0]}]
    elif kind == "EdgeGateway":
        spec = GROUP | {"gateways": [f"gw-{name}"]}
        spec |= random.choice([{}, {"tunnel": {"ipv4": "10.9.0.0/16"}}, {"gatewayASN": -1}])
    else:
        spec = {"poolRef": random.choice(NAMES), "egressSID": f"2001:db8:5{random.randrange(2)}::/48"}
    return make_object(name, spec, random.randrange(3), **random.choice(METADATA))


@given_in_shares(st.randoms(use_true_random=True), st.sampled_from([(99, 99), (3, 99), (99, 4)]), examples=40)
def test_any_series_of_changes_is_judged_as_by_full_validation(random, quota):
    refs = [("EIPPool", name) for name in NAMES] * 2
    refs += [("EdgeGateway", "group"), ("EdgeGateway", "other"), ("NetworkGateway", "x"), ("NetworkGateway", "y")]
    index, objects = PoolIndex(LEASE_MS), {("EdgeGateway", "group"): group()}
    for _ in range(25):
        for ref in random.sample(refs, random.randint(1, 3)):
            if (old := objects.pop(ref, None)) and random.random() < 0.2:
                objects[ref] = make_object(ref[1], old.spec, **random.choice(METADATA))
            elif random.random() < 0.85:
                objects[ref] = random_object(random, *ref)
        pools = {("", name): each for (kind, name), each in objects.items() if kind == "EIPPool"}
        groups = [each for (kind, _), each in objects.items() if kind == "EdgeGateway"]
        egress = [(NETWORK_GATEWAYS, each) for (kind, _), each in objects.items() if kind == "NetworkGateway"]
        stored = set(random.sample(refs, 6))
        others = AcceptedNames({ref for ref in stored if ref[0] != "EIPPool"})
        with patch.multiple(limits, MAX_POOLS=quota[0], MAX_GROUP_PREFIXES=quota[1]):
            expected = build_intent(pools.values(), groups, (), AcceptedNames(stored), LEASE_MS, None, egress)
            found = index.build_intent(pools, groups, (), others, {name for _, name in stored}, egress)
        assert found == expected
        assert list(found.refused) == list(expected.refused)


def test_only_the_pools_that_a_change_concerns_reach_the_rules():
    def checked(prefix):
        pools["", "p-0"] = pool("p-0", prefix)
        with patch.object(rules, "admit", wraps=rules.admit) as admit:
            index.build_intent(dict(pools), [group()], (), AcceptedNames(), (), ())
        return [each.metadata.name for each in admit.call_args.args[0] if isinstance(each, EIPPool)]

    index, pools = PoolIndex(LEASE_MS), {("", f"p-{n}"): pool(f"p-{n}", f"192.0.2.{n}/32") for n in range(20)}
    assert checked("192.0.2.100/32") == []
    assert checked("192.0.2.6/31") == ["p-0", "p-6", "p-7"]
    assert checked("192.0.2.100/32") == []
