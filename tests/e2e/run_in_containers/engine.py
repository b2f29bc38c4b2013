"""A private container engine in its own namespaces, which leaves the host's network unchanged."""

from collections.abc import Iterator
from pathlib import Path

import docker
import pytest

from tests.support.daemons.box import Box, need

START_S = 60.0


def running(folder: Path) -> Iterator[docker.DockerClient]:
    """Run an engine for the block, then stop it and its containers. Skips the test if it cannot start."""
    need("dockerd", "containerd")
    box = Box(folder)
    try:
        box.run("umount", "/sys")  # the host's mount has the cgroups
        socket = f"unix://{folder}/docker.sock"
        daemon = box.start(
            "dockerd", f"--data-root={folder}/data", f"--exec-root={folder}/exec", f"--host={socket}",
            f"--pidfile={folder}/docker.pid", "--iptables=false", "--ip6tables=false", name="dockerd",
        )  # fmt: skip
        there = folder / "docker.sock"
        box.wait(lambda: there.exists() or daemon.process.poll() is not None, "the engine", START_S)
        if daemon.process.poll() is not None:
            pytest.skip(f"no container engine can start here: {daemon.log.read_text().splitlines()[-1][-300:]}")
        client = docker.DockerClient(socket, timeout=120)
        yield client
        for container in client.containers.list(all=True):
            container.remove(force=True)
        client.close()
        daemon.terminate()
    finally:
        box.close()
