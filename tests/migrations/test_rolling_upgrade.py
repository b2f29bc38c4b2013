"""The rolling upgrade and its rollback, while a client sends a probe every 2 ms, and the refusal of older releases."""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import yaml
from bgplb_lab import control, observe, standard
from bgplb_lab.demo import EDGE, READY_TIMEOUT_S
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.home import PUBLIC
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober
from bgplb_lab.topology import LOCAL_PROGRAMS, Auth

from orchestrator.store.identity.generation import FORMAT
from orchestrator.store.schema.keys import Keys
from orchestrator.version import build_version
from tests.migrations.surface import json_keys
from tests.support.host_step import HIDDEN
from tests.support.lab.fixtures import no_leftover_measurements
from tests.support.lab.home import ASK, ECHO, HomeLab, home_lab
from tests.support.lab.lifecycle import running_lab
from tests.support.lab.pools import nothing_lost
from tests.support.lab.versions import (
    change_all,
    in_order,
    moved,
    other_version,
    replace_daemon,
    start_daemon,
    stop_daemon,
)
from tests.support.releases import PREVIOUS
from tests.support.waiting import until

__all__ = ["no_leftover_measurements"]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.servers,
    pytest.mark.smoke,
    pytest.mark.alone,
    pytest.mark.root,
    pytest.mark.lab,
]
KEYS = Keys()
FILTERED, FRIENDS = 8443, "198.51.100.128/25"


@contextmanager
def released_site(release: str, folder: Path, kubernetes: bool = False) -> Iterator[Lab]:
    """A lab whose daemons, command line and etcd roles are those of a release."""
    programs = replace(LOCAL_PROGRAMS, bgplb=other_version(folder, release))
    options = standard.Options(auth=Auth.CERTIFICATE, profile=standard.Profile.WAN, kubernetes=kubernetes)
    lab = Lab(f"u{os.getpid()}", print, standard.topology(options, programs))
    lab.programs = programs
    with running_lab(lab):
        observe.wait_settled(lab, READY_TIMEOUT_S)
        yield lab


def versions(lab: Lab) -> set[str]:
    registrations = etcdctl(lab, "get", "--prefix", "--print-value-only", KEYS.agents_prefix)
    return {json.loads(line)["version"] for line in registrations.splitlines()}


def capabilities(lab: Lab) -> set[tuple[str, str]]:
    """Each daemon's, by which a leader of the previous release decides what it may ask of it."""
    registrations = etcdctl(lab, "get", "--prefix", "--print-value-only", KEYS.agents_prefix).splitlines()
    return {(agent["name"], each) for agent in map(json.loads, registrations) for each in agent["capabilities"]}


def roll(lab: Lab, bgplb: str, machines: list[str]) -> None:
    """Replace every daemon. No probe may be lost, the status must be OK, and the history must continue."""
    before, prober = observe.pool(lab)["history"], Prober(lab)
    change_all(lab, bgplb, machines)
    lab.run_on(lab.topology.orchestrators[0], bgplb, "status", "--wait", "60", timeout_s=90)
    run = prober.stop()
    print(f"{run.counts.lost} of {len(run.sent_ns)} probes lost", flush=True)
    nothing_lost(run)
    after = observe.pool(lab)["history"]
    assert len(after) > len(before) > 0
    for old, new in zip(before, after, strict=False):
        assert all(old[key] == new[key] for key in old.keys() & new.keys())
    # Only the newer table has the rows of both releases.
    lab.run_on(lab.topology.orchestrators[0], LOCAL_PROGRAMS.bgplb, "history", "check", "--live")
    assert not list(lab.disk_folder.glob("*/lib/*.damaged"))


def upgrade(lab: Lab) -> None:
    assert build_version() not in versions(lab)
    roll(lab, LOCAL_PROGRAMS.bgplb, in_order(lab))
    assert versions(lab) == {build_version()}
    assert json.loads(etcdctl(lab, "get", "--print-value-only", KEYS.meta))["format"] == FORMAT


def agent_json_keys(lab: Lab) -> set[str]:
    """The keys of the agents' local status, down to the depth at which they do not depend on the moment."""
    found = set()
    for name in (*lab.topology.edges, *lab.topology.gateways):
        (socket,) = lab.path_in(name, "/run/bgplb").glob("*.sock")
        status = control.query_socket(str(socket), {"cmd": "status"})
        found |= {key for key in json_keys(status, status["machine"]["role"]) if key.count(".") <= 2}
    return found


@pytest.mark.parametrize("source", ["folder", pytest.param("kubernetes", marks=pytest.mark.chaos)])
def test_upgrade_from_the_previous_release_and_rollback_lose_no_probe(tmp_path: Path, source: str) -> None:
    with released_site(PREVIOUS, tmp_path, kubernetes=source == "kubernetes") as lab:
        previous, keys, announced = versions(lab), agent_json_keys(lab), capabilities(lab)
        upgrade(lab)
        assert keys <= agent_json_keys(lab)
        until(lambda: announced <= capabilities(lab), "all capabilities", explain=lambda: announced - capabilities(lab))
        roll(lab, lab.programs.bgplb, in_order(lab)[::-1])
        assert versions(lab) == previous


@pytest.mark.chaos
@pytest.mark.parametrize("release", ["0.1.0", "0.6.0"])
def test_all_hosts_at_once_is_a_way_out_of_any_release(tmp_path: Path, release: str) -> None:
    """The daemons restart in the order of `bgplb upgrade --all-at-once`, and none waits for the site."""
    with released_site(release, tmp_path) as lab:
        before, desired = observe.pool(lab)["history"], ("get", "--prefix", "--keys-only", KEYS.desired_all_prefix)
        assert ("/base" in etcdctl(lab, *desired)) == (release == "0.1.0")
        for machine in in_order(lab):
            stop_daemon(lab, machine)
            start_daemon(lab, machine, LOCAL_PROGRAMS.bgplb)
        for command in (("status", "--wait", "60"), ("doctor", "--all"), ("history", "check", "--live")):
            lab.run_on(lab.topology.orchestrators[0], LOCAL_PROGRAMS.bgplb, *command, timeout_s=90)
        assert versions(lab) == {build_version()}
        assert "/base" not in etcdctl(lab, *desired)
        assert json.loads(etcdctl(lab, "get", "--print-value-only", KEYS.meta))["format"] == FORMAT
        assert [each["at"] for each in observe.pool(lab)["history"][: len(before)]] == [each["at"] for each in before]
        prober = Prober(lab)
        control.wait_for("a move", partial(moved, lab), READY_TIMEOUT_S)
        observe.wait_settled(lab, READY_TIMEOUT_S)
        nothing_lost(prober.stop())


@pytest.fixture(scope="module")
def home() -> Iterator[HomeLab]:
    """A current site. Port 443 is open to all, and the client is not on the allow-list of FILTERED."""
    with home_lab("old") as lab:
        assert lab.expose("443/tcp", "--to", ECHO, HIDDEN, "--allow", "any").returncode == 0
        assert lab.expose(f"{FILTERED}/tcp", "--to", ECHO, HIDDEN, "--allow", FRIENDS).returncode == 0
        yield lab


def refusal(lab: HomeLab, name: str) -> str:
    """Wait until the status refuses the daemon `name`, and return its reason."""

    def reason() -> str:
        incidents = lab.status()["verdict"]["incidents"]
        return "".join(each["text"] for each in incidents if each["code"] == "UnsupportedRelease")

    text = until(reason, f"the status to refuse {name}", 30)
    assert name in text and "to 0.7.0 first" in text and "--all-at-once" in text
    return text


def assert_stays_closed(lab: HomeLab, *ports: int) -> None:
    assert [lab.ask(port) for port in ports * 3] == [""] * 3 * len(ports)


@pytest.mark.chaos
def test_a_gateway_of_0_6_0_is_refused_and_returns_through_0_7_0(home: HomeLab, tmp_path: Path) -> None:
    too_old, previous = (other_version(tmp_path / release, release) for release in ("0.6.0", "0.7.0"))
    gateway = home.owner()
    (current,) = set(home.topology.gateways) - {gateway}
    stop_daemon(home, gateway)
    start_daemon(home, gateway, too_old)
    assert "0.6.0" in refusal(home, gateway)
    assert "--all-at-once" in home.bgplb("doctor", "--all").stdout

    def not_ready_codes() -> list[str]:
        return next(each["not_ready_codes"] for each in home.status()["gateways"] if each["name"] == gateway)

    until(lambda: not_ready_codes() == ["UnsupportedRelease"], "its release to be its only fault", 60)
    assert {(each["owner"], each["standby"]) for each in home.status()["pools"]} == {(current, None)}
    done = home.bgplb("pool", "move", "expose-tcp-443", "--to", gateway, "--reason", "test")
    assert done.returncode != 0 and "too old" in done.stdout + done.stderr
    assert home.ask()
    assert_stays_closed(home, FILTERED)

    for version in (previous, home.programs.bgplb):
        replace_daemon(home, gateway, version)
        home.wait_until_ok()


@pytest.mark.chaos
def test_old_hosts_that_return_while_no_leader_runs_open_no_filtered_port(home: HomeLab, tmp_path: Path) -> None:
    """An edge of 0.4.0 knows no allow-list, and neither does its orchestrator."""
    too_old, (orchestrator,), added = other_version(tmp_path, "0.4.0"), home.topology.orchestrators, FILTERED + 1
    assert home.expose("remove", f"{FILTERED}/tcp").returncode == 0
    stop_daemon(home, EDGE)
    key = KEYS.spec("Identity", f"edge.{EDGE}")
    until(lambda: not etcdctl(home, "get", KEYS.agent("edge", EDGE)), "the edge's registration to end", 30)
    identity = json.loads(etcdctl(home, "get", "--print-value-only", key))
    del identity["version"]  # as stored before the upgrade, for which the edge was off
    etcdctl(home, "put", key, json.dumps(identity))
    (path,) = (home.disk_folder / "manifests").glob("*expose-tcp-443*")
    manifest = yaml.safe_load(path.read_text())
    for rules, more in ((manifest["spec"]["portMappings"], {"sources": [FRIENDS]}), (manifest["spec"]["forwards"], {})):
        rules.append(rules[0] | {"port": added} | more)
    path.write_text(yaml.safe_dump(manifest))
    until(lambda: FRIENDS in etcdctl(home, "get", KEYS.spec("EIPPool", "expose-tcp-443")), "the new port's spec")
    until(lambda: str(added) in etcdctl(home, "get", "--prefix", f"{KEYS.desired_all_prefix}node/"), "its commands")
    stop_daemon(home, orchestrator)

    start_daemon(home, EDGE, too_old)
    until(home.ask, "the open port")
    assert_stays_closed(home, added)
    start_daemon(home, orchestrator, too_old)
    registration = KEYS.agent("orchestrator", orchestrator)
    until(lambda: KEYS.barrier in etcdctl(home, "get", registration), "the old orchestrator to reject the store")
    assert_stays_closed(home, added)
    assert not etcdctl(home, "get", KEYS.leader)

    stop_daemon(home, orchestrator)
    start_daemon(home, orchestrator, home.programs.bgplb)
    refusal(home, EDGE)
    assert_stays_closed(home, added)
    replace_daemon(home, EDGE, home.programs.bgplb)
    home.wait_until_ok()
    assert home.run_on(EDGE, sys.executable, "-I", "-S", "-c", ASK, PUBLIC, str(added)).strip()
    assert_stays_closed(home, added)
