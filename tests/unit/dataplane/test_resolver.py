"""The cache of endpoint names: when it queries, what it keeps, and what it reports."""

import threading
from collections.abc import Iterator

import pytest

from dataplane.wireguard.resolver import OVERDUE_S, REFRESH_S, RETRY_S, Resolver
from tests.support.cli.fakes import InstantClock
from tests.support.dns import Dns, private_dns

NAME = "edge.example"


@pytest.fixture
def dns() -> Iterator[Dns]:
    with private_dns() as made:
        made.records[NAME] = ["203.0.113.1"]
        yield made


def answer(resolver: Resolver, urgent: bool = False) -> tuple[str, ...]:
    """The addresses, once a lookup that is due has ended."""
    resolver.poll(f"{NAME}:1", urgent)
    for thread in threading.enumerate():
        if thread.name == f"resolve {NAME}":
            thread.join()
    return resolver.poll(f"{NAME}:1", urgent)


@pytest.mark.parametrize(("urgent", "interval_s"), [(False, REFRESH_S), (True, RETRY_S)])
def test_resolver_refreshes_a_name_after_its_interval(dns: Dns, urgent: bool, interval_s: float) -> None:
    resolver = Resolver(clock := InstantClock(100.0))
    answer(resolver)
    dns.records[NAME] = ["2001:db8::1", "2001:db8::1"]
    clock.seconds += interval_s / 2
    assert answer(resolver, urgent) == ("203.0.113.1:1",)
    clock.seconds += interval_s / 2
    assert answer(resolver, urgent) == ("[2001:db8::1]:1",)


def test_resolver_keeps_its_order_when_dns_shuffles_addresses(dns: Dns) -> None:
    resolver = Resolver(clock := InstantClock(100.0))
    dns.records[NAME].append("203.0.113.2")
    for _ in range(2):
        assert answer(resolver) == ("203.0.113.1:1", "203.0.113.2:1")
        dns.records[NAME].reverse()
        clock.seconds += REFRESH_S


def test_dns_failure_is_reported_and_keeps_the_last_addresses(dns: Dns) -> None:
    resolver = Resolver(clock := InstantClock(100.0))
    answer(resolver)
    dns.records.clear()
    clock.seconds += REFRESH_S
    assert answer(resolver) == ("203.0.113.1:1",)
    assert "Name or service not known" in resolver.problems()[NAME]
    dns.records[NAME] = ["203.0.113.2"]
    clock.seconds += RETRY_S
    assert answer(resolver) == ("203.0.113.2:1",)
    assert resolver.problems() == {}


def test_hanging_lookups_neither_pile_up_nor_delay_others(dns: Dns) -> None:
    resolver = Resolver(clock := InstantClock(100.0))
    dns.hanging = {f"dead-{number}.example" for number in range(63)}
    for _ in range(3):
        assert not any(resolver.poll(f"{name}:1", urgent=True) for name in dns.hanging)
        clock.seconds += OVERDUE_S
    assert answer(resolver) == ("203.0.113.1:1",)
    assert set(dns.queries.values()) == {1}
    assert set(resolver.problems()) == dns.hanging
    resolver.retain({f"{NAME}:1"})
    assert resolver.problems() == {}
