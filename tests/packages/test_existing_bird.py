"""Installing and purging the packages leaves the operator's BIRD installed and running."""

import platform
from pathlib import Path

import pytest

from tests.packages.built import debian, packages
from tests.trust.systemd_machine import SystemdMachine

pytestmark = [pytest.mark.root, pytest.mark.servers, pytest.mark.timeout(600)]


@pytest.mark.skipif(
    platform.freedesktop_os_release().get("VERSION_ID") != "13", reason="needs bird3: make test-debian13"
)
def test_installing_and_purging_leaves_an_existing_bird3_running(tmp_path: Path) -> None:
    host = SystemdMachine(tmp_path, "router", debian())
    try:
        host.type("ip link set lo up; ip link add type veth; ip address add 192.0.2.1/24 dev veth0")
        host.type("ip link set veth0 up; ip link set veth1 up; apt-get install bird3")
        host.wait(lambda: host.ask("birdc", "show", "status").returncode == 0, "the operator's BIRD")
        pid = host.main_pid("bird")
        host.receive(packages(), "/root")
        for command in ("apt-get install ./*.deb", "apt-get purge --autoremove 'bgplb*'"):
            host.type(command)
            assert "BIRD 3." in host.run("birdc", "show", "status")
            assert host.main_pid("bird") == pid
    finally:
        host.close()
