"""Shrinks a lab to one etcd member and one orchestrator, for User-Mode Linux, where processes are expensive."""

from dataclasses import replace

import yaml
from bgplb_lab import configs
from bgplb_lab.topology import Host, Role, Service, Topology


def single_replica(topology: Topology) -> Topology:
    """Remove all but the first etcd member and orchestrator, and update the configuration files to match."""
    gone = {*topology.members[1:], *topology.orchestrators[1:]}
    return replace(
        topology,
        machines={name: _with_single_etcd(host) for name, host in topology.machines.items() if name not in gone},
    )


def _with_single_etcd(host: Host) -> Host:
    files = {path: _one_endpoint(text) if path.endswith(".yaml") else text for path, text in host.files.items()}
    services = tuple(_only_member(service) for service in host.services) if host.role is Role.ETCD else host.services
    return replace(host, files=files, services=services)


def _one_endpoint(text: str) -> str:
    config = yaml.safe_load(text)
    if not isinstance(config, dict) or "etcd" not in config:
        return text
    section = {**config["etcd"], "endpoints": config["etcd"]["endpoints"][:1]}
    return configs.to_yaml({**config, "etcd": section})


def _only_member(service: Service) -> Service:
    index = service.argv.index("--initial-cluster") + 1
    first = service.argv[index].partition(",")[0]
    return replace(service, argv=(*service.argv[:index], first, *service.argv[index + 1 :]))
