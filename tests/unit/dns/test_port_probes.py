"""Which public ports of the other servers are probed, and when."""

from fsm.records.servers import PortProbes
from fsm.server.core import Service
from orchestrator.dns.observer import PortProber, Target, answers_of, targets_of
from tests.support.cli.fakes import InstantClock

WEB = Target("b", "443/tcp", "192.0.2.2", 443)


def test_only_tcp_ports_that_any_host_may_reach_are_probed():
    services = [Service(4, each) for each in ("443/tcp", "53/udp", "25/tcp", "")]
    services += [Service(4, "22/tcp", restricted=True), Service(6, "443/tcp")]
    assert targets_of("b", [WEB.address], services) == [WEB]


async def test_a_port_is_probed_until_it_answers_and_again_as_another_servers_control():
    clock, answers = InstantClock(), [None, False, True]

    async def send(_address, _port):
        return answers.pop(0)

    prober = PortProber(clock, send)
    for expected in ({}, {"443/tcp": False}, {"443/tcp": True}):
        await prober.probe(prober.due([WEB], ()))
        assert answers_of("b", [prober.results()]) == expected and not prober.due([WEB], ())
        await clock.sleep(10)
    assert not prober.due([WEB], ()) and prober.due([WEB], ["443/tcp"]) == [WEB]
    assert answers_of("b", [prober.results(), PortProbes({"b": {"443/tcp": False}})]) == {"443/tcp": True}
    assert not prober.due([], ()) and prober.due([WEB], ()) == [WEB]
