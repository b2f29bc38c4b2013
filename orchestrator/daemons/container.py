"""The first process of a gateway container: it checks the container's options, and does the job of a host's units."""

import os
import re
import shutil
import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dataplane.host import capabilities
from dataplane.host.capabilities import Capability
from dataplane.host.namespace import process_namespace
from dataplane.host.sockets import unix_listeners
from dataplane.kernel_needs import has_wireguard
from dataplane.probe.responder import ProbeNamespace
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.files import load
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.pod import LINGER_MS, NodeFiles
from orchestrator.config.sections import Bird
from orchestrator.daemons import cleanup, pod
from orchestrator.daemons.supervisor import BGPLB, STOP, Child, supervise
from orchestrator.process import log
from orchestrator.process.container import GUIDE, MARKER, other_container_runs
from orchestrator.process.instance import Instance
from orchestrator.process.process import new_id, run

NET_SYSCTLS = NodeFiles(Path("/host")).net_sysctls
STATE = "state"
"""The agent's `state_dir`, within the volume."""
RENEW_INTERVAL_S, RENEW_RETRY_S = 86_400.0, 60.0
BACKOFF_S = 5.0
"""Podman restarts a failed container at once, which would keep a core busy and exhaust the join endpoint's limit."""
_AGENT_SOCKET = re.compile(r"/run/bgplb/(bird\.ctl|.*\.agent\.sock)")


def agent_settings(volume: Path) -> dict[str, object]:
    """Return the fields of node-agent.yaml that differ from a host's."""
    return {"state_dir": str(volume / STATE), "net_sysctl_dir": str(NET_SYSCTLS), "linger_ms": LINGER_MS}


@contextmanager
def own_host(volume: Path) -> Iterator[None]:
    """Drop privileges, and keep other agents off the host for the block. Call it before any thread starts.

    Raises BgplbError if the container lacks an option, or if the host has an agent.
    """
    if problems := list(_missing_options(volume)):
        raise BgplbError(ExitCode.PREREQUISITE, "\n".join([*problems, f"nothing was changed; see {GUIDE}"]))
    pod.prepare_agent()
    Instance(volume / STATE, new_id).close()
    MARKER.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as marker:
        marker.bind(str(MARKER))
        marker.listen(0)
        if other_container_runs() or any(map(_AGENT_SOCKET.match, unix_listeners())):
            fix = "stop its container, or run 'bgplb reset' if it is installed on the host"
            raise BgplbError(
                ExitCode.REFUSED, f"this host already runs an agent of bgplb, and can have only one: {fix}"
            )
        # The image gives this folder to the orchestrator's user, and a killed run may have left announcements in it.
        with suppress(FileNotFoundError):
            shutil.rmtree(Bird().socket.parent)
        yield


def _missing_options(volume: Path) -> Iterator[str]:
    if os.geteuid() != 0:
        yield "a gateway runs as root: add --user 0"
        return
    mountinfo = Path("/proc/self/mountinfo").read_text()
    if not any(line.split()[4] == str(volume) for line in mountinfo.splitlines()):
        yield f"{volume} is no volume, so the gateway's keys would be lost: add --volume bgplb:{volume}"
    elif volume.stat().st_uid != 0 or not os.access(volume, os.W_OK):
        yield f"the volume at {volume} must be writable and belong to root"
    if not os.access(MARKER.parent, os.W_OK):
        yield f"{MARKER.parent} is read-only: add --tmpfs {MARKER.parent}"
    # Only a container with a network of its own is named after its ID.
    if len(name := os.uname().nodename) == 12 and re.search(rf"/{re.escape(name)}[0-9a-f]{{52}}/", mountinfo):
        yield "the container does not use the host's network: add --network host"
    if not Path("/dev/net/tun").exists() and not has_wireguard():
        yield "the kernel has no WireGuard, and wireguard-go needs a device: add --device /dev/net/tun"
    needed, held = (Capability.NET_ADMIN, Capability.NET_RAW, Capability.SYS_ADMIN), capabilities.read().effective
    if missing := [f"--cap-add {each.name}" for each in needed if not held >> each & 1]:
        yield f"the container lacks capabilities: add {' '.join(missing)}"
    elif not _capabilities_cover_the_network():
        yield "a rootless container cannot change the host's network: run the engine as root, with --userns host"
    elif not os.access(NET_SYSCTLS / "ipv4/ip_forward", os.W_OK):
        yield f"the container cannot set sysctls: add --volume /proc/sys/net:{NET_SYSCTLS}"


def _capabilities_cover_the_network() -> bool:
    with suppress(PermissionError), socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW):
        return True
    return False


def run_gateway(config_file: Path, *, watch_firewall: bool) -> int:
    """Run the agent, BIRD and renewal until SIGTERM, then remove the kernel state. Raises ConfigError."""
    config = load(config_file, NodeAgentConfig)
    log.configure(config.log.level, config.log.format, role="container", name=config.name)
    sidecars = [
        Child((*BGPLB, "node-agent", "pod", "bird")),
        Child((*BGPLB, "renew", "--strict"), RENEW_INTERVAL_S, RENEW_RETRY_S),
    ]
    if watch_firewall:
        sidecars.append(Child((*BGPLB, "firewall", "watch")))
    with process_namespace(ProbeNamespace().name):
        code, _ = supervise((*BGPLB, "node-agent", "--config", str(config_file)), sidecars)
    return run(cleanup.node(config, resumable=True)) or code


def back_off() -> None:
    """Delay the exit of a container that failed, unless it is being stopped."""
    if 1 in (os.getpid(), os.getppid()):  # the parent is the engine's --init
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP)
        signal.sigtimedwait(STOP, BACKOFF_S)
