"""Changes the pools of a lab, and checks that a move lost nothing."""

from bgplb_lab import configs
from bgplb_lab.addresses import POOL_PREFIXES
from bgplb_lab.lab import Lab
from bgplb_lab.probes import ProbeRun

IPV4, IPV6 = POOL_PREFIXES


def without_ipv6() -> str:
    """The pool's manifest with its IPv4 prefix alone."""
    spec = {name: value for name, value in configs.POOL["spec"].items() if name != "aggregateIPv6"}
    return configs.to_yaml({**configs.POOL, "spec": {**spec, "addresses": [IPV4]}})


def write_pool_manifest(lab: Lab, text: str) -> None:
    """Let the manifests say this of the pool."""
    path = lab.disk_folder / "manifests" / f"{lab.topology.pool}.yaml"
    draft = path.with_suffix(".new")
    draft.write_text(text, encoding="utf-8")
    draft.replace(path)


def set_failover_mode(lab: Lab, how: str) -> None:
    """Let the pool's manifest say how it fails over."""
    path = lab.disk_folder / "manifests" / f"{lab.topology.pool}.yaml"
    draft = path.with_suffix(".new")
    draft.write_text(configs.to_yaml({**configs.POOL, "spec": {**configs.POOL["spec"], "failover": how}}))
    draft.replace(path)


def nothing_lost(run: ProbeRun) -> None:
    """Every probe answered; a failure names the numbers."""
    lost = [number for number, arrived in enumerate(run.arrived_ns) if arrived is None]
    assert lost == [], f"{len(lost)} of {len(run.sent_ns)} lost, {run.counts}"
