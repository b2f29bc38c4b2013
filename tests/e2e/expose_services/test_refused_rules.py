"""Refusals that the exposure model does not play: on gateways, of long lists, and of a host's own rules."""

import pytest
from bgplb_lab.addresses import CLIENT
from bgplb_lab.demo import EDGE

from tests.e2e.expose_services.missing_modules import refuse, set_missing
from tests.support.host_step import HIDDEN
from tests.support.lab.home import ECHO, home_lab
from tests.support.lab.routed_hosts import GATEWAYS, expose
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def home():
    with home_lab("refused") as lab:
        expose(lab, "range 192.168.1.240-249")
        expose(lab, f"443/tcp --to {ECHO} {HIDDEN} --allow any --no-keep-connections --check-interval 1")
        yield lab


@pytest.fixture
def lab(home):
    yield home
    for host in (EDGE, *GATEWAYS):
        refuse(home, host)
    for pool in {each["name"] for each in home.status()["pools"]} - {"expose-tcp-443"}:
        expose(home, f"remove {pool}")
    home.wait_until_ok()


def test_gateways_without_a_module_lose_only_the_options_that_need_it(lab):
    owner = lab.owner()
    for gateway in GATEWAYS:
        set_missing(lab, gateway, ["nft_fib_inet"])
    printed = expose(lab, "8080/tcp --to gateway --check-interval 1", code=1)
    assert "--to gateway for " in printed
    assert "the module nft_fib_inet" in printed
    printed = expose(lab, f"444/tcp --to {ECHO} {HIDDEN} --keep-connections --check-interval 1", code=1)
    assert "the session address is not in force" in printed
    assert lab.ask(444) == "hello"
    for gateway in GATEWAYS:
        lab.run_on(gateway, "nft", "flush ruleset")
    expose(lab, f"445/tcp --to {ECHO} {HIDDEN} --no-keep-connections --check-interval 1")
    assert [lab.ask(port) for port in (443, 444, 445)] == ["hello"] * 3
    assert lab.owner() == owner


def test_a_pool_leaves_the_only_gateway_that_refuses_its_forward(lab):
    expose(lab, f"446/tcp --to {ECHO} {HIDDEN} --no-keep-connections --check-interval 1")
    owner, bystander = lab.owner("expose-tcp-446"), lab.owner()
    refuse(lab, owner, "dport 446")
    lab.run_on(owner, "nft", "flush ruleset")
    until(lambda: lab.owner("expose-tcp-446") != owner, "the move", 60)
    until(lambda: lab.ask(446), "the port", 60)
    assert f"{owner}: the forward for {ECHO}/tcp is not in force" in str(lab.status()["verdict"]["reasons"])
    assert (lab.owner(), lab.ask()) == (bystander, "hello")


def test_refused_long_lists_close_their_port_and_leave_the_short_ones_in_force(lab, tmp_path):
    listed = tmp_path / "long.txt"
    listed.write_text("\n".join([CLIENT, *(f"198.19.{n // 100}.{n % 100 * 2}" for n in range(1500))]))
    expose(lab, f"447/tcp --to {ECHO} {HIDDEN} --allow-file {listed} --check-interval 1")
    expose(lab, f"448/tcp --to {ECHO} {HIDDEN} --allow 192.0.2.7 --check-interval 1")
    assert [lab.ask(port) for port in (443, 447, 448)] == ["hello", "hello", ""]
    refuse(lab, EDGE, "^table inet bgplb_lists")
    lab.run_on(EDGE, "nft", "flush ruleset")
    until(lab.ask, "the other port", 60)
    assert (lab.ask(447), lab.ask(448)) == ("", "")
    until(
        lambda: "--allow-file for 447/tcp is not in force" in str(lab.status()["verdict"]["reasons"]), "the fault", 60
    )
    expose(lab, f"448/tcp --allow {CLIENT}")
    assert lab.ask(448) == "hello"
    refuse(lab, EDGE)
    until(lambda: lab.ask(447), "the list", 60)


def test_no_port_counts_as_served_while_the_edge_can_load_nothing(lab):
    refuse(lab, EDGE, "maxseg", "rule inet bgplb ")  # the whole table, and an edit of it
    assert "the previous rules still apply" in expose(lab, f"449/tcp --to {ECHO} {HIDDEN} --check-interval 1", code=1)
    assert lab.ask() == "hello", "the previous table stays"
    assert "443/tcp" not in str(lab.status()["verdict"]["reasons"])
    lab.run_on(EDGE, "nft", "flush ruleset")
    until(
        lambda: "443/tcp is not in force, so the port is closed" in str(lab.status()["verdict"]["reasons"]),
        "the outage",
        60,
    )
    assert lab.status()["verdict"]["word"] == "OUTAGE"
    assert not lab.ask()
    refuse(lab, EDGE)
    until(lambda: lab.ask() and lab.ask(449), "both ports", 60)
