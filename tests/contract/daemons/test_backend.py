"""An agent uses the configured WireGuard back end, and prefers the kernel's by default."""

import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from dataplane.errors import Conflict, FeatureMissing
from dataplane.host.programs import path_of
from dataplane.netlink.netlink import Netlink
from dataplane.wireguard.kernel import KernelWireGuard
from dataplane.wireguard.keys import ensure_private_key
from dataplane.wireguard.userspace import UserspaceWireGuard
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.daemons.agents import wireguard_for

pytestmark = [pytest.mark.slow, pytest.mark.root]


@pytest.fixture
def namespace(run_id: str) -> Iterator[str]:
    name = f"bgplb-{run_id}-backend"
    subprocess.run([path_of("ip"), "netns", "add", name], check=True, timeout=20)
    yield name
    subprocess.run([path_of("ip"), "netns", "del", name], check=True, timeout=20)


@pytest.fixture
async def netlink(namespace: str) -> AsyncIterator[Netlink]:
    made = Netlink(namespace)
    yield made
    await made.close()


def kernel_supports_wireguard(namespace: str) -> bool:
    """Ask iproute2, to be independent of the detection under test."""
    device = ("-n", namespace, "link", "add", "witness", "type", "wireguard")
    return subprocess.run([path_of("ip"), *device], capture_output=True, timeout=20, check=False).returncode == 0


def config(backend: str, folder: Path) -> NodeAgentConfig:
    return NodeAgentConfig.model_validate(
        {
            "name": "gw-a",
            "etcd": {"endpoints": ["http://127.0.0.1:1"]},
            "state_dir": str(folder),
            "lan": {"address": "10.10.0.11"},
            "wireguard": {"backend": backend},
        }
    )


async def test_auto_backend_prefers_kernel_wireguard(namespace: str, netlink: Netlink, tmp_path: Path) -> None:
    taken = await wireguard_for(config("auto", tmp_path), netlink)
    assert isinstance(taken, KernelWireGuard if kernel_supports_wireguard(namespace) else UserspaceWireGuard)
    links = {link.name for link in (await netlink.read([])).links}
    assert links <= {"lo", "witness"}, "nothing is left of the question"


async def test_auto_backend_keeps_wireguard_go_while_its_tunnels_exist(
    namespace: str, netlink: Netlink, tmp_path: Path
) -> None:
    key = tmp_path / "private.key"
    ensure_private_key(key)
    device = f"bgplb-b{os.getpid():x}"  # a control socket of wireguard-go is found by this name alone
    program = UserspaceWireGuard(netlink, namespace)
    await program.ensure_device(device, key, None, 1280, "bgplb:edge-1")
    try:
        assert isinstance(await wireguard_for(config("auto", tmp_path), netlink, namespace), UserspaceWireGuard)
        if kernel_supports_wireguard(namespace):
            kernel = await wireguard_for(config("kernel", tmp_path), netlink, namespace)
            with pytest.raises(Conflict, match=f"{device} was made by wireguard-go"):
                await kernel.ensure_device(device, key, None, 1280, "bgplb:edge-1")
            await kernel.close()
        assert (await program.read(device)).listen_port
    finally:
        await program.close()
        await netlink.delete_link(device)


async def test_userspace_wireguard_setting_is_honoured_regardless_of_kernel_support(
    netlink: Netlink, tmp_path: Path
) -> None:
    assert isinstance(await wireguard_for(config("userspace", tmp_path), netlink), UserspaceWireGuard)


async def test_kernel_wireguard_setting_is_honoured_or_fails_if_unsupported(
    namespace: str, netlink: Netlink, tmp_path: Path
) -> None:
    with suppress(FeatureMissing):
        assert isinstance(await wireguard_for(config("kernel", tmp_path), netlink), KernelWireGuard)
        assert kernel_supports_wireguard(namespace)
        return
    assert not kernel_supports_wireguard(namespace)
