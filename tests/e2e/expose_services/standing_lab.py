"""A home lab that several tests share, and the means to stop its agents."""

import pytest

from tests.support.lab.home import home_lab
from tests.support.waiting import until_equal


@pytest.fixture(scope="module")
def standing_lab():
    with home_lab("verdict") as running:
        yield running


@pytest.fixture
def lab(standing_lab):
    yield standing_lab
    for file in (standing_lab.disk_folder / "manifests").glob("expose-*"):
        file.unlink()
    until_equal(lambda: standing_lab.status()["pools"], [])


def agent_of(lab, host):
    return next(each.name for each in lab.host(host).services if each.daemon_of_ours and "bird" not in each.name)


def stop_agent(lab, host):
    lab.command(host, {"cmd": "stop", "name": agent_of(lab, host)})
    until_equal(lambda: next(x["agent"] for x in lab.status()["gateways"] if x["name"] == host), "expired")
