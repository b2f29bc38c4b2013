"""A backup backend over IPv6, which the sites of the packages lack."""

import sys

import pytest
from bgplb_lab import control
from bgplb_lab.home import SERVICE_HOST

from tests.support.host_step import HIDDEN
from tests.support.lab.home import home_lab
from tests.support.lab.routed_hosts import ASK, PORT, PUBLIC_IPV6, SERVICE_IPV6, expose, with_ipv6

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.timeout(300)]

PRIMARY = "fd00::21"


def test_ipv6_clients_get_the_backup_while_the_primarys_address_is_gone():
    with home_lab("backup6", with_ipv6) as lab:
        device = lab.host(SERVICE_HOST).ports[0].name

        def await_backend(state):
            def is_reached():
                pool = lab.status()["pools"][0]
                ask = sys.executable, "-I", "-S", "-c", ASK, PUBLIC_IPV6, "SOCK_STREAM", str(PORT)
                return (pool.get("backend") == state and lab.run_on("client", *ask).strip() and pool) or None

            return control.wait_for(f"service in the state {state}", is_reached, 60)

        lab.ip_batch(SERVICE_HOST, [f"address add {PRIMARY}/64 dev {device} nodad"])
        expose(lab, f"{PORT}/tcp --to {PRIMARY} {HIDDEN} --backup {SERVICE_IPV6}")
        lab.wait_until_ok()
        before = await_backend("Primary")
        lab.ip_batch(SERVICE_HOST, [f"address delete {PRIMARY}/64 dev {device}"])
        await_backend("Backup")
        lab.ip_batch(SERVICE_HOST, [f"address add {PRIMARY}/64 dev {device} nodad"])
        assert await_backend("Primary")["epoch"] == before["epoch"]
        lab.wait_until_ok()
