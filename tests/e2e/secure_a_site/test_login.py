"""Daemons and commands that log in to etcd, each as its own user, while it speaks TLS and loses its memory.

The lab of tests/e2e/fail_over/test_failover.py does so too, by certificate.
"""

import stat
from pathlib import Path

import pytest
from bgplb_lab import credentials, observe, standard
from bgplb_lab.checks import UNPLANNED_STATES
from bgplb_lab.demo import EDGE, MOVE_TIMEOUT_S, OWNER, PowerCut, cut_and_return, drain_back, settle_at_owner
from bgplb_lab.faults import control_plane
from bgplb_lab.faults.control_plane import Component, ControlPlaneOutage
from bgplb_lab.lab import Lab
from bgplb_lab.probes import RouteWatch
from bgplb_lab.topology import Auth

from tests.support.lab.lifecycle import lab_options
from tests.support.lab.login_lab import assert_access_is_enforced, lab

__all__ = ["lab"]

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(180)]

GUARDED = (Auth.CERTIFICATE, Auth.PASSWORD)


def fail_over(lab: Lab, missing: Component) -> PowerCut:
    """A power cut by plan, its adoption, the return and the way back; checks all but the time that it took."""
    settle_at_owner(lab, "a test begins")
    before = observe.wait_armed(lab, MOVE_TIMEOUT_S, OWNER)
    watch = RouteWatch(lab, EDGE)
    cut = cut_and_return(lab, watch, before, lambda: None, ControlPlaneOutage(missing))
    watch.stop()
    assert cut.executed == 1, "the edge's own move is adopted, once"
    assert observe.states_since(cut.after, observe.last_seq(before)) == UNPLANNED_STATES
    assert control_plane.count_edge_failovers(cut.returned, observe.last_seq(cut.after)) == 0
    assert cut.recovery.lost == 0
    drain = drain_back(lab, 2_500, 500)
    assert (drain.counts.sent, drain.counts.lost) == (2_500, 0)
    return cut


@pytest.mark.chaos
@pytest.mark.parametrize("lab", GUARDED, indirect=True)
def test_pool_fails_over_across_an_etcd_restart_that_drops_logins(lab: Lab) -> None:
    """Members that start again know no token and no connection: everybody logs in anew, and the leader adopts."""
    cut = fail_over(lab, Component.ETCD)
    assert cut.adopted_s is not None
    assert_access_is_enforced(lab)


@pytest.mark.quick
@pytest.mark.parametrize("auth", GUARDED)
def test_lab_host_gets_only_its_own_etcd_credentials(auth: Auth) -> None:
    topology = standard.topology(lab_options(auth=auth))
    issuer = credentials.Issuer(topology)
    dealt = {name: dict(issuer.files(machine)) for name, machine in topology.machines.items()}
    secret = {name: {text for path, text in files.items() if path != "ca.pem"} for name, files in dealt.items()}
    assert not secret["client"]
    assert secret["etcd-1"]
    assert not secret["edge-1"] & (secret["gw-a"] | secret["etcd-1"])
    stem = ".key" if auth is Auth.CERTIFICATE else ".password"
    assert {path for path in dealt["gw-a"] if path != "ca.pem"} >= {f"etcd{stem}"}
    assert f"root{stem}" not in dealt["gw-a"]
    open_to_all = standard.topology()
    assert dict(credentials.Issuer(open_to_all).files(open_to_all.machines["gw-a"])) == {}


@pytest.mark.quick
def test_lab_credentials_are_readable_only_by_their_owner(tmp_path: Path) -> None:
    credentials.write(tmp_path, "passwords/root", "word\n")
    path = tmp_path / "passwords" / "root"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
