"""`bgplb expose remove` never succeeds while a port that the user may mean stays open."""

import json
from dataclasses import asdict, replace
from unittest.mock import Mock

import pytest

from fsm.records import AgentRecord, Condition, PathFault, PoolRecord
from orchestrator.cli import manifests
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.expose import closing, workflow
from orchestrator.expose.progress import Outcome, State
from orchestrator.manifests import removals
from orchestrator.manifests.folder import read_folder
from orchestrator.manifests.manifests import API_VERSION
from orchestrator.store.port import Delete
from tests.support.cli.exposing import POOL as POOL_MANIFEST
from tests.support.cli.exposing import expose, files, folder, routes
from tests.support.cli.fakes import KEYS

__all__ = ["folder"]

EDGE, EXTRA = "203.0.113.1", "203.0.113.11"
BY_HAND = f"""\
apiVersion: {API_VERSION}
kind: EIPPool
metadata: {{name: mail}}
spec:
  gatewayRef: edge-gateway
  addresses: [198.51.100.8/30]
  forwards: [{{address: 198.51.100.9, protocol: TCP, port: 25}}]
"""


@pytest.mark.parametrize(
    ("exposed", "words", "code", "message"),
    [
        (["443"], "tcp/443", 3, "such as 443/tcp"),
        (["443"], "https", 4, "443/tcp (expose-tcp-443)"),
        (["443"], "HTTPS", 3, "such as 443/tcp"),
        (["443"], "expose-tpc-443", 4, "443/tcp (expose-tcp-443)"),
        (["27015/udp"], "27015", 4, "as in 27015/udp"),
        (["53/tcp+udp"], "53", 3, "53/tcp+udp"),
        (["5000-5010/udp"], "5005/udp", 4, "5000-5010/udp"),
        (["5000-5010/udp"], "5005", 4, "5000-5010/udp"),
        (["80,5000-5010"], "80,5005", 4, "5000-5010/tcp"),
        (["443 --ipv6"], "expose-tcp-443", 4, "over IPv6"),
        ([f"443 --address {EXTRA}"], "443", 4, f"{EXTRA}:443/tcp"),
        (["443"], f"443 --address {EDGE}", 4, "expose-tcp-443"),
        (["443", f"443 --address {EDGE}"], "443", 6, "more than once"),
        (["443", f"443 --address {EDGE}"], f"443 --address {EDGE}", 6, "more than once"),
        (["443", "400-500 --ipv6"], "443", 6, "400-500/tcp over IPv6"),
        (["443"], f"443 --address {EXTRA} --ipv6", 3, "must agree"),
        ([], "25", 4, "198.51.100.9:25/tcp (mail)"),
        (["80"], "25 --address 198.51.100.9", 6, "edit it by hand"),
        ([], "22 --address 192.0.2.5", 6, "the pool web"),
    ],
)
def test_expose_remove_refuses_an_inexact_match_and_changes_nothing(folder, exposed, words, code, message):
    (folder / "mail.yaml").write_text(BY_HAND)
    for each in exposed:
        expose(folder, f"{each} --to gateway")
    before = files(folder)
    assert message in expose(folder, f"remove {words}", code)
    assert files(folder) == before


@pytest.mark.parametrize(
    ("other", "words"),
    [("53/udp", "53/tcp"), ("53/udp", "expose-tcp-53"), (f"53/udp --address {EXTRA}", "53/tcp")],
)
def test_expose_remove_is_idempotent_and_lists_ports_still_exposed(folder, other, words):
    expose(folder, "53/tcp --to gateway")
    expose(folder, f"{other} --to gateway")
    assert "still exposed: " in expose(folder, f"remove {words}")
    expose(folder, f"remove {words}")
    assert [label[-6:] for label in routes(folder)] == ["53/udp"]


def test_expose_remove_refuses_if_another_file_also_defines_the_pool(folder):
    expose(folder, "80,443 --to gateway")
    (folder / "saved.txt").write_text((folder / "expose-tcp-443.yaml").read_text())
    before = files(folder)
    assert "saved.txt also defines expose-tcp-443" in expose(folder, "remove 80,443", 6)
    assert files(folder) == before


@pytest.fixture
def running(folder, cli_site):
    """A site whose store holds an exposure of 443/tcp named `shop`, of which the leader has no manifest."""
    expose(folder, "443 --to gateway")
    spec = replace(read_folder(folder).pools[0], name="shop")
    (folder / "expose-tcp-443.yaml").unlink()
    (folder / "pool.yaml").write_text(POOL_MANIFEST.replace("192.0.2.", "198.51.100."))
    cli_site.put(KEYS.spec("EIPPool", "shop"), spec)
    missing = Condition("IntentMissing", "NotInManifests", "")
    cli_site.put(KEYS.machine("pool", "shop"), PoolRecord("shop", "Pending", conditions=(missing,)))
    return cli_site


@pytest.mark.parametrize("what", ["443/tcp", "shop"])
def test_expose_remove_records_a_pool_whose_manifest_is_already_gone(running, folder, bgplb, what):
    result = bgplb("expose", "remove", what, "--wait=2")
    assert (result.exit_code, [each.ref for each in read_folder(folder).removals]) == (7, [("EIPPool", "shop")])
    assert "the pool shop remains" in result.stderr
    running.server.commit([Delete(KEYS.spec("EIPPool", "shop")), Delete(KEYS.machine("pool", "shop"))])
    assert bgplb("expose", "remove", what, "--wait=2").exit_code == 0


@pytest.mark.parametrize("wait", [0, 2])
def test_expose_remove_by_name_can_be_repeated_but_a_typing_error_fails(folder, cli_site, bgplb, wait):
    expose(folder, "443 --to gateway")
    cli_site.put(KEYS.spec("DeletedPool", "shop.7"), {"name": "shop"})
    codes = [bgplb("expose", "remove", name, f"--wait={wait}").exit_code for name in ("shop", "sho", "shop-")]
    assert codes == [0, 4, 4]


def listed(bgplb):
    return {row["ports"]: row["state"] for row in json.loads(bgplb("expose", "list", "-o", "json").stdout)["exposures"]}


def test_a_port_is_listed_until_its_removal_is_carried_out_and_confirmed(running, folder, bgplb):
    assert listed(bgplb) == {"443/tcp": "kept"}
    (folder / "pool.yaml").unlink()
    assert bgplb("expose", "remove", "443/tcp", "--wait=2").exit_code == 7
    assert [each.object for each in read_folder(folder).removals] == ["EIPPool/shop"], "not the other missing pool"
    assert listed(bgplb) == {"443/tcp": "closing"}
    running.store.heartbeat_keys.remove(edge := KEYS.heartbeat("edge", "edge-1"))
    running.server.commit([Delete(KEYS.spec("EIPPool", "shop")), Delete(KEYS.machine("pool", "shop"))])
    assert listed(bgplb) == {"443/tcp": "closing"}
    assert "the edge edge-1 has not confirmed it" in bgplb("expose", "list").stdout
    running.store.heartbeat_keys.append(edge)
    assert (listed(bgplb), (folder / removals.FILE).exists()) == ({}, False)


def test_removed_ports_are_listed_while_nothing_answers_unless_they_are_exposed_again(folder):
    expose(folder, "80,443 --to gateway --share-pool")
    expose(folder, "22,25 --to gateway")
    for ports in ("80", "22", "25"):
        expose(folder, f"remove {ports}")
    expose(folder, "25 --to gateway")
    intent = read_folder(folder)
    assert [x.label for each in closing.leftovers(intent, None) for x in each.pool.port_mappings] == [
        "80/tcp",
        "22/tcp",
    ]
    assert [each.object for each in intent.removals if not each.only_ports] == ["EIPPool/expose-tcp-22"]


def test_a_prune_that_finds_no_leader_is_left_to_the_next(running, folder, bgplb, monkeypatch):
    monkeypatch.setattr(manifests, "send_request", Mock(side_effect=BgplbError(ExitCode.TIMED_OUT, "no answer")))
    result = bgplb("manifests", "apply", str(folder), "--prune", "--reason=gone")
    assert result.exit_code == 7 and "deletes EIPPool/shop" in result.stderr
    ((name, cause),) = ((each.object, each.cause) for each in read_folder(folder).removals)
    assert name == "EIPPool/shop" and cause.endswith(": gone")


def test_expose_remove_fails_while_the_port_is_still_forwarded(running, folder, bgplb):
    text = expose(folder, "8443 --to gateway --dry-run")
    (folder / "shop.yaml").write_text(text.replace("expose-tcp-8443", "shop"))
    running.put(KEYS.machine("pool", "shop"), PoolRecord("shop", "Pending"))
    result = bgplb("expose", "remove", "443/tcp", "--wait=2")
    assert result.exit_code == 7 and "443/tcp (shop) is still forwarded" in result.stderr


@pytest.mark.parametrize("fault", ["silent", "rejects the store"])
def test_expose_remove_fails_until_the_edge_confirms(folder, cli_site, bgplb, fault):
    assert bgplb("expose", "remove", "443/tcp", "--wait=2").exit_code == 0
    if fault == "silent":
        cli_site.store.heartbeat_keys.remove(KEYS.heartbeat("edge", "edge-1"))
    else:
        cli_site.put(KEYS.agent("edge", "edge-1"), AgentRecord("edge-1", "edge", "i", "0.8.0", refuses="emptied"))
    result = bgplb("expose", "remove", "443/tcp", "--wait=2")
    assert result.exit_code == 7 and "the edge edge-1 has not confirmed it" in result.stderr


def test_expose_rolls_back_all_ports_if_one_is_in_use_on_a_remote_edge(folder, bgplb, monkeypatch):
    expose(folder, "443 --to 192.168.1.20")
    before = files(folder)
    in_use = Outcome(State.DOWN, faults=(("edge-1", asdict(PathFault("in-use", "the edge listens on port 22"))),))
    monkeypatch.setattr(workflow, "await_outcomes", lambda *_: [in_use, Outcome(State.SERVED), Outcome(State.SERVED)])
    assert bgplb("expose", "22,80,443", "--to=gateway").exit_code == 6
    assert files(folder) == before
