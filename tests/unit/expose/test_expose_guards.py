"""What `bgplb expose remove` may delete, and when it is done. test_expose_remove.py runs the whole command."""

from dataclasses import asdict, replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fsm.records import PoolSpec
from fsm.records.forwarding import Forward, PortMapping
from fsm.types import NOT_MAPPED
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.expose import progress, removal
from orchestrator.expose.removal import RemovalRequest, by_name
from orchestrator.manifests.exposures import Ports
from orchestrator.manifests.loader import Intent
from orchestrator.manifests.removals import PendingRemoval
from orchestrator.manifests.skipped import Skipped

OWN, EXTRA, FOLDER = "203.0.113.1", "203.0.113.11", Path("manifests")
HTTPS = Ports("tcp", 443, 443)
UP = {"session": "established", "probe": "passing"}


def exposure(name="shop", address="", protocol="tcp", first=443, last=443, to="10.79.0.1"):
    mapping, forward = PortMapping(address, protocol, first, last, to), Forward(to, protocol, first, last, "", first)
    prefix = f"{to}/{128 if ':' in to else 32}"
    return PoolSpec(name, "", (prefix,), "group", port_mappings=(mapping,), forwards=(forward,))


def request(ports=HTTPS, address="", versions=(4, 6)):
    return RemovalRequest([ports], "group", address, versions, {OWN})


SHOP, UDP, IPV6 = exposure(), exposure("game", protocol="udp"), exposure("six", to="fd00::1")
ON_OWN, ON_EXTRA = exposure("own", OWN), exposure("extra", EXTRA)
ROUTED = PoolSpec("routed", "", ("192.0.2.0/26",), "group")
DIRECT = replace(ROUTED, forwards=(Forward("192.0.2.5", "tcp", 443, 443, "", 443),))
BARE = replace(HTTPS, implied=True)


@pytest.mark.parametrize(
    ("asked", "pools", "selected"),
    [
        (request(), [SHOP, UDP, ON_EXTRA, exposure("ssh", first=22, last=22)], [SHOP]),
        (request(BARE), [SHOP, IPV6], [SHOP, IPV6]),
        (request(versions=[6]), [SHOP, IPV6], [IPV6]),
        (request(), [replace(SHOP, gateway_ref="other"), ROUTED], []),
        (request(address=EXTRA), [SHOP, ON_OWN, ON_EXTRA], [ON_EXTRA]),
        (request(address=EXTRA), [ON_OWN, ROUTED], []),
        (request(address="192.0.2.5"), [DIRECT], [DIRECT]),
    ],
)
def test_expose_selects_only_pools_matching_the_requested_ports_address_and_ip_version(asked, pools, selected):
    assert asked.select(pools) == selected


@pytest.mark.parametrize(
    ("asked", "pools", "code", "text"),
    [
        (request(BARE), [UDP], ExitCode.NOT_FOUND, "as in 443/udp;"),
        (request(BARE), [SHOP, UDP], ExitCode.BAD_INPUT, "as in 443/tcp, 443/udp or 443/tcp+udp;"),
        (request(), [SHOP, ON_OWN], ExitCode.REFUSED, "443/tcp is exposed more than once"),
        (request(address=OWN), [SHOP, ON_OWN], ExitCode.REFUSED, "more than once"),
        (request(), [SHOP, exposure("wide", first=400, last=500)], ExitCode.REFUSED, "400-500/tcp (wide)"),
        (request(), [exposure(first=400, last=500, to="fd00::1")], ExitCode.NOT_FOUND, "400-500/tcp over IPv6 (shop)"),
        (request(), [exposure(address="2001:db8::1", to="fd00::1")], ExitCode.NOT_FOUND, "]:443/tcp (shop)"),
        (request(address=EXTRA), [SHOP], ExitCode.NOT_FOUND, f"no exposure is exactly {EXTRA}:443/tcp"),
        (request(address="192.0.2.5"), [ROUTED], ExitCode.REFUSED, "an address of the pool routed"),
        (request(address="10.79.0.1"), [replace(ON_OWN, name="mapped")], ExitCode.REFUSED, "of the pool mapped"),
    ],
)
def test_expose_remove_is_refused_if_a_similar_port_would_stay_open(asked, pools, code, text):
    with pytest.raises(BgplbError) as raised:
        asked.select(pools)
    assert raised.value.code == code and text in str(raised.value)


def test_expose_remove_rejects_an_unknown_name_unless_its_port_is_closed():
    assert by_name("shop", [UDP, SHOP]) == [SHOP]
    assert by_name("expose-tcp-443", [UDP, exposure(first=22, last=22)]) == by_name("typo", [ROUTED]) == []
    assert by_name("gone", [SHOP], was_deleted=True) == []
    with pytest.raises(BgplbError):
        by_name("gone", [SHOP])
    for name in ("typo", "expose-tcp-443"):
        with pytest.raises(BgplbError, match="443/tcp") as raised:
            by_name(name, [SHOP], was_deleted=name != "typo")
        assert raised.value.code == ExitCode.NOT_FOUND


def folder(*pools, **fields):
    return Mock(path=FOLDER, intent=Intent(pools, **fields))


SAVED = (Skipped("saved.txt", "not YAML", frozenset({("EIPPool", "shop")})),)


def test_expose_remove_refuses_a_pool_kept_by_a_skipped_file_or_undeclared_and_not_a_single_forward():
    manifests = folder(DIRECT)
    removal._delete(Mock(), manifests, [DIRECT, SHOP], {}, [])
    deleted, edited, recorded = manifests.delete_all.call_args.args
    assert (deleted, edited, [each.ref[1] for each in recorded]) == ([DIRECT], {}, [DIRECT.name, SHOP.name])
    for manifests, pool, text in ((folder(UDP), DIRECT, "not just this"), (folder(UDP, skipped=SAVED), SHOP, "saved")):
        with pytest.raises(BgplbError, match=text) as raised:
            removal._delete(Mock(), manifests, [UDP, pool], {}, [])
        assert (raised.value.code, manifests.delete_all.called) == (ExitCode.REFUSED, False)


def test_each_removal_is_recorded_with_its_cause_and_a_repeated_one_is_not_recorded_again():
    of_pool = PendingRemoval.of_pool
    earlier = of_pool(DIRECT, "earlier"), of_pool(UDP, "earlier"), of_pool(SHOP, "", only_ports=True)
    manifests = folder(UDP, removals=earlier)
    manifests.file_of = lambda name: FOLDER / f"{name}.yaml"
    removal._delete(Mock(), manifests, [DIRECT, UDP, SHOP], {}, [IPV6])
    assert manifests.delete_all.call_args.args[2] == [
        of_pool(UDP, "manifest removed (was in game.yaml)"),
        of_pool(SHOP, "removed by 'bgplb expose remove'"),
        of_pool(IPV6, "", only_ports=True),
    ]


def status(*pools, age_ms=0, agent=None, **fields):
    def described(pool):
        rules = {name: [asdict(each) for each in getattr(pool, name)] for name in ("port_mappings", "forwards")}
        return {
            "name": pool.name,
            "group": "group",
            "prefixes": pool.addresses,
            "conditions": [],
            **rules,
        }

    edge = {"role": "edge", "name": "edge-1", "agent": "fresh", **(agent or {})}
    base = {"store": {"age_ms": age_ms}, "agents": [edge], "verdict": {"reasons": ["no leader"]}}
    return {"pools": list(map(described, pools)), **base, **fields}


def timeout_reason(*statuses, asked=None):
    """Return why the removal of `shop` timed out, or None if it was confirmed."""
    try:
        removal.await_removal(removal.Removal(FOLDER, [], [], {"shop"}, asked, ["edge-1"]), statuses, 2)
    except BgplbError as error:
        assert error.code == ExitCode.TIMED_OUT
        return str(error).splitlines()[1:]
    return None


UNCONFIRMED = ["the edge edge-1 has not confirmed it", "no leader"]


@pytest.mark.parametrize(
    ("statuses", "expected"),
    [
        ([status(SHOP), status(UDP, ON_EXTRA, unreadable_pools=["other"])], None),
        ([status(age_ms=5000)], None),
        ([], []),
        ([status(exposure(first=22, last=22))], ["the pool shop remains", "no leader"]),
        ([status(ON_OWN)], [f"{OWN}:443/tcp (own) is still forwarded", "no leader"]),
        ([status(age_ms=5001)], ["etcd cannot be read", "no leader"]),
        ([status(age_ms=-1)], ["etcd cannot be read", "no leader"]),
        ([status(machine={})], ["etcd cannot be read", "no leader"]),
        ([status(unreadable_pools=["shop"])], ["the record of shop cannot be read", "no leader"]),
        ([status(agent={"agent": "stale"})], UNCONFIRMED),
        ([status(agent={"refuses": "emptied"})], UNCONFIRMED),
        ([status(agent={"role": "node"})], UNCONFIRMED),
    ],
)
def test_expose_remove_is_confirmed_only_by_a_fresh_status_without_the_pool_and_its_ports(statuses, expected):
    assert timeout_reason(*statuses, asked=request()) == expected


@pytest.mark.parametrize(
    ("state", "agent", "dead", "is_skipped"),
    [
        pytest.param("Down", "expired", False, True, id="down"),
        pytest.param("Down", "fresh", False, False, id="its agent can still close the port"),
        pytest.param("Serving", "expired", True, False, id="a gateway hears it"),
        pytest.param("Unknown", "expired", False, False, id="only its agent is silent"),
        pytest.param("Unknown", "expired", True, True, id="no gateway hears any server"),
        pytest.param(None, "expired", True, True, id="older leader"),
        pytest.param(None, "expired", False, False, id="single server"),
    ],
)
def test_expose_skips_only_a_server_that_is_gone(state, agent, dead, is_skipped):
    live = {"name": "edge-2", "agent": "fresh", "independent": True, "faults": [], "gateways": {"gw-a": UP}}
    edges = [live | {"name": "edge-1", "agent": agent, "dead": dead}, live]
    servers = {"servers": [{"name": "edge-1", "state": state}]} if state else {}
    shown = status(agent={"agent": agent, "refuses": "emptied"}, edges=edges, **servers)
    assert timeout_reason(shown) == (None if is_skipped else UNCONFIRMED)
    assert progress._left_out(shown, edges, SHOP) == ({"edge-1"} if is_skipped else set())


def test_recorded_removals_are_forgotten_only_by_the_status_that_confirms_the_removal(monkeypatch):
    monkeypatch.setattr(removal, "read_folder", {FOLDER: Intent()}.get)
    monkeypatch.setattr(removal.closing, "forget_complete", forget := Mock())
    assert timeout_reason(status(age_ms=5001), status()) is None
    forget.assert_called_once_with(FOLDER, Intent(), status())


def test_a_port_of_a_shared_pool_is_closed_only_once_the_edge_has_the_new_mappings():
    shared = replace(SHOP, port_mappings=UDP.port_mappings + SHOP.port_mappings)
    assert request().indices(shared) == {1}
    pending, edit = status(UDP), removal.Removal(FOLDER, [], [], set(), None, ["edge-1"], {UDP.name})
    pending["pools"][0]["conditions"] = [{"reason": NOT_MAPPED, "message": "edge-1 has not applied it"}]
    with pytest.raises(BgplbError, match="edge-1 has not applied it"):
        removal.await_removal(edit, [pending], 2)
