"""Shrinks a lab to one etcd member and one orchestrator, for User-Mode Linux, where processes are expensive."""

from dataclasses import replace

import yaml
from bgplb_lab import configs
from bgplb_lab.topology import Machine, Role, Service, Topology


def alone(lab: Topology) -> Topology:
    """Remove all but the first etcd member and orchestrator, and update the configuration files to match."""
    gone = {*lab.members[1:], *lab.orchestrators[1:]}
    return replace(
        lab, machines={name: _with_single_etcd(machine) for name, machine in lab.machines.items() if name not in gone}
    )


def _with_single_etcd(machine: Machine) -> Machine:
    files = {path: _one_endpoint(text) if path.endswith(".yaml") else text for path, text in machine.files.items()}
    services = tuple(_only_member(each) for each in machine.services) if machine.role is Role.ETCD else machine.services
    return replace(machine, files=files, services=services)


def _one_endpoint(text: str) -> str:
    found = yaml.safe_load(text)
    if not isinstance(found, dict) or "etcd" not in found:
        return text
    section = {**found["etcd"], "endpoints": found["etcd"]["endpoints"][:1]}
    return configs.to_yaml({**found, "etcd": section})


def _only_member(service: Service) -> Service:
    index = service.argv.index("--initial-cluster") + 1
    first = service.argv[index].partition(",")[0]
    return replace(service, argv=(*service.argv[:index], first, *service.argv[index + 1 :]))
