"""A site with a single gateway is a valid site."""

import pytest
from bgplb_lab.demo import EDGE

from tests.e2e.expose_services.standing_lab import stop_agent
from tests.support.lab.home import ECHO, home_lab
from tests.support.lab.status import wait_verdict

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(200)]


def test_single_gateway_site_has_verdict_ok():
    with home_lab("single", gateways=1) as lab:
        exposed = lab.expose_with_step("443/tcp", "--to", ECHO)
        assert exposed.returncode == 0 and "warning" not in exposed.stderr, exposed.stderr
        status = lab.bgplb("status", "--wait", "20")
        assert status.returncode == 0 and "note: gw-a is the only gateway" in status.stdout, status.stdout
        doctor = lab.bgplb("doctor", "--all")
        assert doctor.returncode == 0 and "gw-a is the only gateway" in doctor.stdout, doctor.stdout
        verified = lab.bgplb("verify", "failover", on=EDGE)
        assert "gw-a is the only gateway" in verified.stderr and "expose-tcp-443 through gw-a: " in verified.stdout

        drain = lab.bgplb("gateway", "drain", "gw-a", "--reason", "reboot")
        assert drain.returncode == 6 and "gw-a is the only gateway" in drain.stderr, drain.stderr
        stop_agent(lab, "gw-a")
        lab.power_off("gw-a")
        wait_verdict(lab, "OUTAGE", "gateway gw-a is shut down")
        printed = lab.bgplb("status", "-o", "wide").stdout + lab.bgplb("doctor", "--all").stdout
        print(printed, lab.bgplb("history").stdout)
        assert "is dead" not in printed
