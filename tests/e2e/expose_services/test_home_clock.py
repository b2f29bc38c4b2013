"""Gateways without a battery-backed clock boot with an earlier time than they had before a power cut.

WireGuard keeps the real time in the lab, so each gateway first makes a handshake that is dated ahead of it.
"""

import socket
import time

import pytest
from bgplb_lab.demo import EDGE
from bgplb_lab.home import PUBLIC

from tests.support.host_step import HIDDEN
from tests.support.lab.home import ECHO, home_lab
from tests.support.notify.receivers import inside
from tests.support.waiting import until
from tests.support.wireguard_handshake import is_answered

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(300)]

PORTS = {"gw-a": 51820, "gw-b": 51821}


def key_file(lab, host):
    (file,) = (lab.disk_folder / host).rglob("wireguard.key")
    return file


@pytest.fixture(scope="module")
def lab():
    with home_lab("clock") as running:
        assert running.expose("443/tcp", "--to", ECHO, HIDDEN).returncode == 0
        yield running


@pytest.mark.parametrize("lost_s", [1, 3600])
def test_gateways_serve_again_after_a_reboot_that_sets_their_clocks_back(lab, lost_s):
    lab.wait_until_ok()
    for host, port in PORTS.items():
        with inside(lab.pid(host), socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as sock:
            assert is_answered(sock, (PUBLIC, port), key_file(lab, host), key_file(lab, EDGE), time.time() + lost_s)
        lab.power_off(host)
    assert lab.ask() == ""
    began_s = time.monotonic()
    for host in PORTS:
        lab.power_on(host)
    until(lambda: lab.ask() == "hello", "service", 70)
    print(f"clocks {lost_s} s back: served {time.monotonic() - began_s:.1f} s after the boot")
    lab.wait_until_ok()
