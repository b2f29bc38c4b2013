"""Which gateways share a LAN: layouts that must be one or two, and what must not change a known LAN."""

from dataclasses import dataclass, replace

import pytest

from fsm.lans.learning import MAX_ABANDONED, REPEAT_MS, learn
from fsm.lans.links import Witness, beacon_digest
from fsm.pool.homes import home_of
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.lans import Home, LanEvidence, SurveyResult

ONE, TWO, THREE, VRRP = "02:00:00:00:00:01", "02:00:00:00:00:02", "02:00:00:00:00:03", "00:00:5e:00:01:01"


@dataclass
class Gateway:
    """Its packets reach the gateways at the same `place`, and those that it has in `reaches`."""

    place: str = "home"
    router: str = ONE
    address: str = "192.168.1.11"
    reaches: tuple[str, ...] = ()
    on: bool = True
    cut_off: bool = False
    synced: tuple[str, ...] = ()
    remembered: str = ""
    elsewhere: tuple[str, ...] = ()
    invents: tuple[str, ...] = ()
    session: str = "1"
    result: SurveyResult | None = None

    def witness(self):
        network = "fd00:1::/64" if ":" in self.address else self.address.rsplit(".", 1)[0] + ".0/24"
        routers = (self.router,) if self.router else ()
        evidence = LanEvidence(self.session, (network,), routers, self.cut_off, self.remembered, self.result)
        return Witness(self.address, replace(evidence, elsewhere=self.elsewhere), frozenset(self.synced))


def cabin(**changes):
    return Gateway(**{"place": "cabin", "router": TWO, **changes})


class LanSite:
    def __init__(self, **gateways):
        self.group, self.gateways, self.now_ms = EdgeGatewaySpec("default", (), (), 1), {}, 0
        self.too_old, self.surveys, self.history = set(), set(), []
        for name, gateway in gateways.items():
            self.gateways[name] = gateway
            self.settle()

    def step(self):
        running = {name: each for name, each in self.gateways.items() if each.on and name not in self.too_old}
        witnesses = {name: each.witness() for name, each in running.items()}
        group = replace(self.group, gateways=tuple(self.gateways))
        self.group, requests = learn(group, witnesses, self.too_old, self.now_ms)
        self.history.append(self.lans)
        for name, request in requests.items():
            self.surveys.add(request.id)
            senders = (other for other in running if other != name and request.all_listen and self._passes(other, name))
            heard = (*(other + request.id for other in senders), *running[name].invents)
            running[name].result = SurveyResult(request.id, beacon_digest(name + request.id), heard, request.all_listen)
        return bool(requests) or self.group != group

    def _passes(self, sender, receiver):
        one, other = self.gateways[sender], self.gateways[receiver]
        return not (one.cut_off or other.cut_off) and (one.place == other.place or receiver in one.reaches)

    def settle(self):
        self.history = []
        assert not all(self.step() for _ in range(12)), "it never comes to rest"
        return self.lans

    def change(self, name, **changes):
        self.gateways[name] = replace(self.gateways[name], **changes)
        return self.settle()

    def add(self, name, gateway):
        self.gateways[name] = gateway
        return self.settle()

    def remove(self, name):
        del self.gateways[name]
        return self.settle()

    def declare(self, **lans):
        self.group = replace(self.group, declared_lans={name: tuple(names) for name, names in lans.items()})
        return self.settle()

    @property
    def lans(self):
        return {lan.name: "".join(lan.gateways) for lan in self.group.lans}


TOGETHER = {
    "one switch": (Gateway(), Gateway()),
    "LTE as the default router": (Gateway(), Gateway(router=TWO)),
    "no router": (Gateway(router=""), Gateway(router="")),
    "the gateway is the router": (Gateway(router=""), Gateway()),
    "VRRP": (Gateway(router=VRRP), Gateway(router=VRRP)),
    "racks": (Gateway(), Gateway(router=TWO, address="10.0.2.2")),
    "public addresses": (Gateway(address="192.0.2.1"), Gateway(router=TWO, address="198.51.100.1")),
    "IPv6": (Gateway(address="fd00:1::1"), Gateway(router=TWO, address="fd00:1::2")),
    "isolated ports, after a loss of etcd": (Gateway(remembered="a"), Gateway(place="port 2", remembered="a")),
    "behind a second NAT": (Gateway(), cabin(address="10.0.2.2", reaches=("a",))),
    "only conntrack sync passes": (Gateway(synced=("b",)), cabin(address="10.0.2.2", synced=("a",))),
}
APART = {
    "the same range and address": (Gateway(), cabin()),
    "different ranges": (Gateway(), cabin(address="192.168.178.2")),
    "routers with one MAC address": (Gateway(), cabin(router=ONE)),
    "isolated VLANs of one router": (Gateway(), Gateway(place="DMZ", address="10.0.2.2")),
    "VRRP in both": (Gateway(router=VRRP), cabin(router=VRRP)),
    "both are routers": (Gateway(router=""), cabin(router="")),
    "a home reaches a public address": (Gateway(address="192.0.2.1"), cabin(reaches=("a",))),
    "it names a public address as its own": (Gateway(reaches=("b",)), cabin(address="192.0.2.1")),
    "it claims the LAN's name": (Gateway(), cabin(remembered="a")),
    "it claims conntrack sync": (Gateway(), cabin(synced=("a",))),
    "it invents a beacon": (Gateway(), cabin(invents=("a", ""))),
}


@pytest.mark.parametrize("layout", TOGETHER)
def test_one_lan(layout):
    one, other = map(replace, TOGETHER[layout])
    site = LanSite(a=one, b=other)
    assert site.lans == {"a": "ab"}
    assert all(len(lans) == 1 for lans in site.history)


@pytest.mark.parametrize("layout", APART)
def test_two_lans(layout):
    one, other = map(replace, APART[layout])
    site = LanSite(a=one, b=other)
    assert site.lans == {"a": "a", "b": "b"}
    assert all(lans["a"] == "a" for lans in site.history)


@pytest.mark.parametrize("remembered", ["", "b"])
def test_routers_with_one_mac_address_unite_no_houses_that_start_together(remembered):
    site = LanSite()
    site.gateways = {"a": Gateway(), "b": cabin(router=ONE, remembered=remembered)}
    assert site.settle() == {"a": "a", "b": "b"}


def test_a_learned_lan_and_an_upgraded_gateway_need_no_beacon():
    site = LanSite(a=Gateway(), b=Gateway())
    assert site.change("b", place="port 2", session="2") == {"a": "ab"}
    site.too_old = {"c"}
    site.add("c", Gateway(place="port 3"))
    site.too_old = set()
    assert site.settle() == {"a": "abc"}


def test_gateways_with_one_router_need_no_further_survey():
    site = LanSite(a=Gateway(), b=Gateway())
    site.surveys.clear()
    site.now_ms += 5 * REPEAT_MS
    site.change("b", session="2")
    assert not site.surveys


@pytest.mark.parametrize("layout", TOGETHER)
@pytest.mark.parametrize(
    "fault",
    [{"on": False}, {"cut_off": True}, {"cut_off": True, "router": ""}, {"router": "", "place": "x"}, {"place": "x"}],
    ids=["off", "switch", "boot without a switch", "no route", "silence"],
)
def test_no_fault_changes_a_lan(layout, fault):
    for name in "ab":
        site = LanSite(**dict(zip("ab", map(replace, TOGETHER[layout]), strict=True)))
        before, surveys = site.group, len(site.surveys)
        site.now_ms += REPEAT_MS
        site.change(name, session="2", **fault)
        assert (site.group, len(site.surveys)) == (before, surveys)


def test_a_replaced_router_and_a_new_range_keep_the_lan_and_are_remembered():
    site = LanSite(a=Gateway(), b=Gateway(), c=cabin())
    for name in "ab":
        site.change(name, router=THREE, address="192.168.5.2")
        assert all(lans == {"a": "ab", "c": "c"} for lans in site.history)
    assert site.group.lans[0].networks == ("192.168.5.0/24",)
    site.remove("a"), site.remove("b")
    assert site.add("d", Gateway(router=THREE)) == {"a": "d", "c": "c"}


def test_a_lone_gateway_keeps_its_lan_with_a_new_router():
    site = LanSite(a=Gateway(), b=cabin())
    assert site.change("a", router=THREE) == {"a": "a", "b": "b"}
    assert [each.router for each in site.group.lans[0].routers] == [THREE]


def test_an_old_router_that_is_passed_on_does_not_take_its_lan_along():
    site = LanSite(a=Gateway(), b=Gateway(), c=cabin())
    site.change("b", on=False), site.change("a", router=THREE)
    assert site.change("c", router=ONE) == site.change("a", on=False) == {"a": "ab", "c": "c"}


@pytest.mark.parametrize("cabin_is_on", [True, False])
def test_a_carried_gateway_changes_its_lan(cabin_is_on):
    site = LanSite(a=Gateway(), b=Gateway(), c=cabin())
    site.change("c", on=cabin_is_on)
    site.change("a", place="cabin", cut_off=True, session="2")
    assert site.change("a", router=TWO, cut_off=False) == {"a": "b", "c": "ca"}


def test_the_lan_of_a_carried_last_gateway_stays_behind():
    site = LanSite(a=Gateway(), b=cabin())
    assert site.change("a", place="cabin", router=TWO) == {"a": "", "b": "ba"}
    assert site.add("c", Gateway()) == {"a": "c", "b": "ba"}


def test_a_gateway_that_is_carried_to_a_new_house_leaves_once_the_others_can_tell():
    site = LanSite(a=Gateway(), b=Gateway())
    site.change("b", on=False)
    assert site.change("a", place="cabin", router=TWO) == {"a": "ab"}
    assert site.add("c", cabin()) == {"a": "abc"}
    assert site.change("b", on=True) == {"a": "b", "a-2": "ac"}


def test_a_new_gateway_is_decided_by_the_router_while_the_others_are_off():
    site = LanSite(a=Gateway())
    site.change("a", on=False)
    assert site.add("b", Gateway()) == {"a": "ab"}
    site.change("b", on=False)
    assert site.add("c", cabin()) == {"a": "ab", "c": "c"}


@pytest.mark.parametrize("router", ["", VRRP])
def test_without_a_router_to_tell_it_waits_for_the_others(router):
    site = LanSite(a=Gateway(router=router))
    site.change("a", on=False)
    assert site.add("b", Gateway(router=router)) == {"a": "a"}
    assert site.change("a", on=True) == {"a": "ab"}


@pytest.mark.parametrize("router", ["", VRRP])
@pytest.mark.parametrize("still_has_pools", [True, False])
def test_it_then_inherits_the_lan_if_they_are_removed(router, still_has_pools):
    site = LanSite(a=Gateway(router=router))
    site.change("a", on=False), site.add("b", Gateway(router=router))
    site.group = replace(site.group, leaving=("a",))
    assert site.settle() == {"a": "ab"} if still_has_pools else site.remove("a") == {"a": "b"}


def test_a_new_gateway_that_is_cut_off_waits_for_its_lan():
    site = LanSite(a=Gateway(), b=Gateway(router="", cut_off=True))
    assert site.lans == {"a": "a"}
    assert site.change("b", router=ONE, cut_off=False) == {"a": "ab"}


def test_lans_that_turn_out_to_be_one_merge_under_the_older_name():
    site = LanSite(a=Gateway())
    site.change("a", on=False)
    assert site.add("b", Gateway(router=TWO)) == {"a": "a", "b": "b"}
    assert site.change("a", on=True) == {"a": "ab"}


def test_a_route_that_is_added_later_is_found():
    site = LanSite(a=Gateway(), b=cabin(address="10.0.2.2"))
    assert site.change("b", place="home") == {"a": "a", "b": "b"}
    site.now_ms += REPEAT_MS
    assert site.settle() == {"a": "ab"}


@pytest.mark.parametrize("first_is_on", [True, False])
def test_a_hub_does_not_unite_two_houses_with_one_range(first_is_on):
    site = LanSite(a=Gateway(reaches=("z",)), z=Gateway("cloud", THREE, "10.9.0.2"))
    site.change("a", on=first_is_on)
    assert site.add("b", cabin(reaches=("z",))) == {"a": "az", "b": "b"}


def test_kubernetes_nodes_are_apart_only_if_a_subnet_exists_twice():
    site = LanSite(a=Gateway())
    site.group = replace(site.group, pods=())
    assert site.add("b", cabin(address="10.0.2.2")) == {"a": "ab"}
    assert site.add("c", Gateway("elsewhere", THREE)) == {"a": "ab", "c": "c"}


def test_a_lost_store_keeps_the_houses_and_their_names():
    site = LanSite()
    site.gateways = {"b": cabin(remembered="b"), "d": Gateway(remembered="a"), "e": Gateway(remembered="a")}
    assert site.settle() == {"b": "b", "a": "de"}
    assert all(lans["b"] == "b" for lans in site.history)


def test_after_a_loss_of_etcd_a_pool_waits_for_the_house_that_is_not_back():
    pool = PoolSpec("web", "", (), "default", session_addresses=("192.168.1.240",))
    site = LanSite(a=Gateway(on=False), b=cabin(elsewhere=("a", "removed")))
    assert site.group.lans[0].awaited == ("a",)
    assert home_of(pool, site.group, None, ["a"]) == home_of(pool, site.group, None) == Home()
    assert home_of(pool, site.group, None, ["b"]) == Home("b")
    site.change("a", on=True)
    assert (home_of(pool, site.group, None, ["a"]), site.group.lans[0].awaited) == (Home("a"), ())


def test_a_remembered_name_must_be_a_name():
    assert LanSite(a=Gateway(remembered="No name")).lans == {"a": "a"}


def test_an_old_agent_stays_unknown_until_it_is_decided():
    site = LanSite(a=Gateway())
    site.too_old = {"b"}
    site.add("b", cabin())
    assert (site.lans, site.group.lan_unknown) == ({"a": "a"}, ("b",))
    site.too_old = set()
    while site.step():
        assert ("b" in site.lans) != ("b" in site.group.lan_unknown)
    site.too_old = {"b"}  # a rollback
    assert (site.settle(), site.group.lan_unknown) == ({"a": "a", "b": "b"}, ())


def test_a_survey_waits_for_every_running_gateway():
    site = LanSite(a=Gateway(), b=Gateway())
    site.gateways["c"] = cabin()
    for _ in range(5):
        site.step()
        site.gateways["b"].result = None
    assert site.lans == {"a": "ab"}
    assert site.change("b", on=False) == {"a": "ab", "c": "c"}


def test_only_the_latest_abandoned_lans_are_remembered():
    site = LanSite(a=Gateway())
    for number in range(MAX_ABANDONED + 2):
        site.add(f"g{number}", Gateway(f"house {number}", f"02:00:00:00:01:{number:02x}"))
        site.remove(f"g{number}")
    assert list(site.lans) == ["a", *(f"g{number}" for number in range(2, MAX_ABANDONED + 2))]


def test_a_declaration_unites_splits_and_renames():
    site = LanSite(a=Gateway(), b=cabin(), c=Gateway())
    assert site.declare(home="ab") == {"home": "acb"}
    assert site.declare(home="a", cabin="b") == {"home": "ac", "cabin": "b"}
    assert site.declare(home="a", cabin="b", attic="c") == {"home": "a", "cabin": "b", "attic": "c"}
    surveys, site.now_ms = len(site.surveys), REPEAT_MS
    assert (site.settle(), len(site.surveys)) == ({"home": "a", "cabin": "b", "attic": "c"}, surveys)
    assert site.declare() == {"home": "ac", "cabin": "b"}


@pytest.mark.parametrize(("listed", "router"), [("a", ONE), ("b", ONE), ("a", THREE)])
def test_naming_a_lan_does_not_split_it(listed, router):
    site = LanSite(a=Gateway(on=True), b=Gateway(router=router), c=cabin())
    site.change("b" if listed == "a" else "a", on=False)
    site.declare(home=listed)
    assert all(lans == {"home": "ab", "c": "c"} for lans in site.history)


def test_declaring_a_gateway_elsewhere_takes_no_other_along():
    site = LanSite(a=Gateway(router=VRRP), b=Gateway(router=VRRP), c=cabin())
    site.change("b", place="attic", session="2")
    assert site.declare(attic="b") == {"a": "a", "c": "c", "attic": "b"}


def test_a_declaration_covers_old_agents_and_gateways_that_are_off():
    site = LanSite(a=Gateway(on=False), b=Gateway())
    site.too_old = {"b"}
    assert (site.declare(home="abx"), site.group.lan_unknown) == ({"home": "ba"}, ())


def test_a_declared_gateway_that_is_carried_off_does_not_unite_the_houses():
    site = LanSite(a=Gateway(), b=cabin())
    site.declare(home="a")
    assert site.change("a", place="cabin", router=TWO) == {"b": "b", "home": "a"}
