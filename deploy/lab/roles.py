"""Resolves a role, such as `active` or `leader`, to the host that currently has it."""

import json

from bgplb_lab import observe
from bgplb_lab.errors import InvalidState, Unreachable
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.lab import Lab

ROLES = ("active", "standby", "leader", "etcd-leader")


def resolve(lab: Lab, name: str) -> str:
    """Return the host that has the role, or `name` if it is not a role. Raises RefusedByState if the role is vacant."""
    if name == "active":
        return require_host(name, observe.pool(lab)["owner"])
    if name == "standby":
        return require_host(name, observe.pool(lab)["standby"])
    if name == "leader":
        return leader(lab)
    return etcd_leader(lab) if name == "etcd-leader" else name


def require_host(role: str, host: object) -> str:
    """Return `host`, the host found for a role such as "leader", as a string; raises RefusedByState if none was."""
    if not host:
        raise InvalidState(f"no host currently has the role {role}: see `bgplb status`")
    return str(host)


def leader(lab: Lab) -> str:
    """Return the name of the leading orchestrator, as reported by the first orchestrator that answers."""
    current = observe.query_orchestrator(lab, {"cmd": "status"})["leader"]
    return require_host("leader", current and current["name"])


def etcd_leader(lab: Lab) -> str:
    """The etcd member that reports itself as leader; raises Unreachable if none does."""
    text = etcdctl(lab, "endpoint", "status", "-w", "json")
    names = {endpoint: name for name, endpoint in lab.topology.etcd_urls.items()}
    for member in json.loads(text):
        status = member["Status"]
        if status["header"]["member_id"] == status["leader"]:
            return names[member["Endpoint"]]
    raise Unreachable("etcd has no leader: wait for the election, or heal the partition")
