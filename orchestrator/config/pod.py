"""Derives a node agent's configuration in a pod from the settings that all nodes share, and the node's own."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import RootModel

from orchestrator.config import files
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.problems import ConfigError, Problem
from orchestrator.config.sections import Section

PORT = 9179
CERTIFICATES = ("ca.pem", "etcd.pem", "etcd.key")
LINGER_MS = 3000
"""Covers replies under way, and gives the leader time to publish that the node is no longer a gateway."""
FIXED_FIELDS = (
    *("name", "state_dir", "run_dir", "net_sysctl_dir", "http.listen", "lan.address"),
    *("bird.socket", "bird.config_dir", "wireguard.private_key_file"),
)
"""Fields that differ between nodes, or that the pod's mounts and probe depend on."""


@dataclass(frozen=True, slots=True)
class NodeFiles:
    """The node's files, as a pod sees them below `root`."""

    root: Path

    @property
    def certificates(self) -> Path:
        """Where an agent reads its login, and where one on the host has its configuration."""
        return self.root / "etc/bgplb"

    @property
    def pod_certificates(self) -> Path:
        """The folder that the chart mounts as the agent's `certificates`, because the node's /etc may be read-only."""
        return self.state / "pki"

    @property
    def state(self) -> Path:
        """The agent's `state_dir`."""
        return self.root / "var/lib/bgplb"

    @property
    def saved_config(self) -> Path:
        """The last pod's configuration, for the clean-up. It also marks the state as a pod's."""
        return self.state / "pod.json"

    @property
    def network_lock(self) -> Path:
        """The file that an agent on the host locks."""
        return self.root / "run/bgplb-network.lock"

    @property
    def pod_run(self) -> Path:
        """The folder that the chart mounts as /run of the gateway pods, which share it during an update."""
        return self.root / "run/bgplb-gateway"

    @property
    def net_sysctls(self) -> Path:
        """A writable /proc/sys/net."""
        return self.root / "proc/sys/net"

    def host_agent(self) -> Path | None:
        """Return the configuration file of an agent that is installed on the host, if there is one."""
        paths = (self.certificates / name for name in ("node-agent.yaml", "edge-agent.yaml"))
        return next((path for path in paths if path.exists()), None)

    def host_agent_conflict(self) -> str:
        """Return why no gateway pod may start beside `host_agent`, or "" if there is none."""
        if not (installed := self.host_agent()):
            return ""
        return (
            f"this node has an agent on the host (/{installed.relative_to(self.root)}): remove that installation, "
            "or set gateways.inPods to false"
        )


class _Own(Section):
    """A node's entry in the chart's `perNode`."""

    egress: dict[str, Any]


def own_egress(per_node: Path, name: str) -> dict[str, Any] | None:
    """Return the fields of `egress` that the file gives this node, or None if it is not listed. Raises ConfigError."""
    own = files.load(per_node, RootModel[dict[str, _Own]]).root.get(name)
    return own.egress if own else None


def node_config(
    shared: Path,
    node: NodeFiles,
    name: str,
    address: str,
    routers: tuple[str, ...],
    *,
    public: bool,
    per_node: Path | None = None,
    compute: bool = False,
) -> tuple[bytes, NodeAgentConfig]:
    """Return one node's configuration, as a file and parsed. Raises ConfigError.

    `routers` is the default of `lan.targets`. With `public`, HTTP is served on `address` instead of loopback. The
    node's entry in the file `per_node` overrides fields of `egress`. A `compute` node must have one.
    """
    settings = files.load(shared, RootModel[dict[str, Any]]).root
    fabric = settings.get("egress") or {}
    own = own_egress(per_node, name) if per_node else None
    if own is not None and isinstance(fabric, dict):
        settings["egress"] = fabric | own
    elif own is None and (compute or (per_node and isinstance(fabric, dict) and fabric and "locator" not in fabric)):
        value = f"{'compute' if compute else 'gateways'}.perNode"
        text = f"no locator for the node {name}: add it to the chart's value {value}, or remove the node's label"
        raise ConfigError([Problem(str(per_node or shared), "", "", "", text)])
    if fixed := [field for field in FIXED_FIELDS if _has(settings, field)]:
        raise ConfigError([Problem(str(shared), "", "", "", f"{', '.join(fixed)}: set by the pod; leave it out")])
    host = "127.0.0.1" if not public else f"[{address}]" if ":" in address else address
    login = {"ca": "ca.pem", "cert": "etcd.pem", "key": "etcd.key"}
    defaults: dict[str, Any] = {
        "name": name,
        "state_dir": str(node.state),
        "net_sysctl_dir": str(node.net_sysctls),
        "linger_ms": LINGER_MS,
        "etcd": {field: str(node.certificates / file) for field, file in login.items()},
        "http": {"listen": f"{host}:{PORT}"},
        "lan": {"address": address, "targets": [] if compute else list(routers)},
    }
    if compute:
        defaults["shutdown"] = "leave"  # it has no pools to hand over
    sections = {
        key: defaults[key] | settings[key] for key in ("etcd", "http", "lan") if isinstance(settings.get(key), dict)
    }
    data = json.dumps(defaults | settings | sections, indent=1, default=str).encode()
    source = str(shared) if own is None else f"{shared} and {name} in {per_node}"
    config = files.parse(data, NodeAgentConfig, source)
    if compute and config.egress and config.egress.address:
        raise ConfigError([Problem(source, "", "", "", "egress.address: only a gateway has one; leave it out")])
    return data, config


def _has(settings: dict[str, Any], field: str) -> bool:
    section, _, name = field.rpartition(".")
    mapping = settings.get(section) if section else settings
    return isinstance(mapping, dict) and name in mapping
