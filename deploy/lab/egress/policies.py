"""Tests the state changes of an egress policy by editing manifests, a compute node's configuration and its VRFs.

An attachment is the entry in that configuration that ties a tenant's network to a VRF.
"""

import json
import sys
import time
from typing import Any

import yaml
from bgplb_lab import configs, observe
from bgplb_lab.egress import tenants
from bgplb_lab.egress.tenants import ISOLATED_TENANT
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab

from orchestrator.status.egress_history import merged_history

TIMEOUT_S, POLL_S = 20.0, 0.25
DELETED = "deleted"
FAILOVER = "ActiveHealthy FailureDetected Withdrawn PeerUpdated StandbyAdvertising ActiveHealthy"
_CONNECT = (
    f"import _socket; s = _socket.socket(); s.settimeout(0.5); print(s.connect_ex({tenants.SERVER, tenants.PORT}))"
)
_TABLE = str(1000 + ISOLATED_TENANT.number)


def lifecycle(lab: Lab) -> list[dict[str, Any]]:
    """Create, disrupt and delete a tenant's egress policy, and return a pass/fail result for each step.

    After each step, the policy's state and the tenant's internet access must be as expected.
    """
    node, manifest = ISOLATED_TENANT.node, lab.disk_folder / "manifests" / "late-policy.yaml"
    config = lab.path_in(node, "/etc/bgplb/node-agent.yaml")
    original = config.read_text()
    detached = yaml.safe_load(original)
    detached["egress"]["tenants"] = [
        each for each in detached["egress"]["tenants"] if each["vpc"] != ISOLATED_TENANT.name
    ]

    manifest.write_text(yaml.safe_dump(tenants.policy(ISOLATED_TENANT)))
    checks = [_expect(lab, "policy created", "ActiveHealthy", online=True)]
    lab.ip_batch(node, [f"link del vrf{ISOLATED_TENANT.number}"])
    checks.append(_expect(lab, "VRF deleted", "RouteFailed", online=False))
    config.write_text(configs.to_yaml(detached))
    checks.append(_expect(lab, "attachment removed", "Unattached", online=False))
    routes = json.loads(lab.run_on(node, "ip", "-j", "route", "show", "table", "all", "proto", "77"))
    left = [route["dst"] for route in routes if route.get("table") == _TABLE]
    checks.append({"name": "a removed attachment leaves no route", "ok": not left, "detail": ", ".join(left) or "none"})
    lab.ip_batch(node, tenants.vrf_commands(ISOLATED_TENANT))
    config.write_text(original)
    checks.append(_expect(lab, "attachment added", "ActiveHealthy", online=True))
    faults.inject(lab, "agent-freeze", node)
    checks.append(_expect(lab, "node agent frozen", "NodeSilent", online=True))
    manifest.unlink()
    checks.append(_expect(lab, "policy deleted", "Terminating", online=False))  # gateways drop its return route
    faults.heal(lab, "agent-freeze", node)
    return [*checks, _expect(lab, "node agent resumed", DELETED, online=False)]


def check_failover_states(lab: Lab) -> dict[str, Any]:
    """Check that every egress policy's history ends with the state sequence of a failover."""
    dump = observe.query_orchestrator(lab, {"cmd": "dump", "history": 20})
    paths = {" ".join(e["to"] for e in merged_history(policy, dump["machines"])[-6:]) for policy in dump["policies"]}
    return {"name": "policies go through the failover states", "ok": paths == {FAILOVER}, "detail": "; ".join(paths)}


def _expect(lab: Lab, step: str, state: str, *, online: bool) -> dict[str, Any]:
    """Check that the test tenant's egress policy reaches `state`, and that its internet access matches `online`."""
    deadline = time.monotonic() + TIMEOUT_S
    while (current := _state(lab))[0] != state and time.monotonic() < deadline:
        time.sleep(POLL_S)
    time.sleep(POLL_S)  # gateways apply their part independently of the compute node
    replied = lab.run_on(ISOLATED_TENANT.name, sys.executable, "-I", "-S", "-c", _CONNECT).strip() == "0"
    detail = f"{': '.join(filter(None, current))}; the tenant is {'online' if replied else 'offline'}"
    lab.log(f"{step}: {detail}")
    return {"name": f"{step}: {state}", "ok": (current[0], replied) == (state, online), "detail": detail}


def _state(lab: Lab) -> tuple[str, str]:
    policies = observe.query_orchestrator(lab, {"cmd": "dump", "history": 0})["policies"]
    return next(
        ((each["state"], each["message"]) for each in policies if each["vpc"] == ISOLATED_TENANT.name), (DELETED, "")
    )
