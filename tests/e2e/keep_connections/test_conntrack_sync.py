"""Conntrack sync in whole sites: diagnosis, a reboot without etcd, and the rolling upgrade."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from bgplb_lab import demo, observe, standard
from bgplb_lab.addresses import POOL
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.topology import LOCAL_PROGRAMS, Auth, Profile

from tests.support import releases
from tests.support.lab.held_connections import SESSION_ADDRESSES, held_by, run_workload, stop_control_plane
from tests.support.lab.lifecycle import need_machine, running_lab
from tests.support.lab.status import wait_verdict
from tests.support.lab.versions import in_order, moved, replace_daemon
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab]
WALL = "table inet wall { chain input { type filter hook input priority 0; tcp dport 3780 drop; }; }"


@contextmanager
def site(bgplb: str) -> Iterator[Lab]:
    """A site with session addresses. It logs in to etcd by password, so it has no client certificates."""
    need_machine()
    programs = replace(LOCAL_PROGRAMS, bgplb=bgplb)
    topology = standard.topology(standard.Options(auth=Auth.PASSWORD, profile=Profile.WAN), programs)
    manifest = yaml.safe_load(topology.manifests[f"{POOL}.yaml"])
    manifest["spec"]["sessionAddresses"] = SESSION_ADDRESSES
    manifests = {**topology.manifests, f"{POOL}.yaml": yaml.safe_dump(manifest)}
    lab = Lab(f"sync{os.getpid()}", print, replace(topology, manifests=manifests))
    lab.programs = programs
    with running_lab(lab):
        held_by(lab, observe.wait_settled(lab, demo.READY_TIMEOUT_S)["owner"])
        yield lab


def replicas(lab: Lab, gateway: str) -> int:
    return lab.run_on(gateway, "conntrack", "-L", "--reply-dst", SESSION_ADDRESSES[0]).count("ESTABLISHED")


@pytest.mark.chaos
def test_blocked_conntrack_sync_port_is_diagnosed_and_sync_resumes_after_restarts_without_etcd() -> None:
    with site(LOCAL_PROGRAMS.bgplb) as lab:
        wait_verdict(lab, "OK", within_s=40)
        lab.run_on("gw-b", "nft", WALL)
        wait_verdict(lab, "DEGRADED", "TCP port 3780 (conntrack sync) is closed", within_s=40)
        wait_verdict(lab, "DEGRADED", "would break connections", within_s=40)
        lab.run_on("gw-b", "nft", "delete table inet wall")
        found = wait_verdict(lab, "OK", within_s=40)
        assert found["gateways"][0]["conntrack_sync"] == {"peers": {"gw-b": "ok"}, "unencrypted": []}
        owner, standby = (found["pools"][0][role] for role in ("owner", "standby"))

        def restart_both() -> None:
            for fault, gateway in (("agent-kill", owner), ("power-cut", standby)):
                faults.inject(lab, fault, gateway)
                faults.heal(lab, fault, gateway)
            until(lambda: replicas(lab, standby) == 100, "replicas after the reboot", 60.0)

        stop_control_plane(lab)
        run_workload(lab, restart_both)


@pytest.mark.chaos
def test_connections_survive_upgrading_conntrack_sync_and_rolling_back(tmp_path: Path) -> None:
    released = releases.install(releases.PREVIOUS, tmp_path)
    with site(released) as lab:

        def replace_gateways(bgplb: str) -> None:
            """Each standby loses its table, so the move that follows depends on sync with its new version."""
            for _ in lab.topology.gateways:
                standby = observe.pool(lab)["standby"]
                lab.run_on(standby, "conntrack", "--delete", "--reply-dst", SESSION_ADDRESSES[0])
                replace_daemon(lab, standby, bgplb)
                until(lambda name=standby: replicas(lab, name) == 100, "replicas", 60.0)
                wait_verdict(lab, "OK", within_s=40)
                assert not any(":3780" in lab.run_on(name, "ss", "-Huln") for name in lab.topology.gateways)
                until(lambda: moved(lab), "the standby's new sync process to be ready", 60.0)
                held_by(lab, standby)
                observe.wait_settled(lab, demo.READY_TIMEOUT_S)

        def there_and_back() -> None:
            for machine in (name for name in in_order(lab) if name not in lab.topology.gateways):
                replace_daemon(lab, machine, LOCAL_PROGRAMS.bgplb)
            lab.programs = LOCAL_PROGRAMS
            replace_gateways(LOCAL_PROGRAMS.bgplb)
            replace_gateways(released)

        found = run_workload(lab, there_and_back)
        assert (found["connections"], found["reset"], found["hung"]) == (200, 0, 0), found
