"""A number or a network in an option is understood as people write it, or refused."""

import pytest
from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.expose import client_options
from orchestrator.manifests import session_ranges
from orchestrator.manifests.exposures import parse_port_list, parse_targets
from orchestrator.manifests.list_files import parse_list, parse_ranges, prefixes
from tests.support.cli.exposing import environment, folder

__all__ = ["folder"]

NETWORK = "203.0.113.0/24"
RANGE = "192.0.2.10-192.0.2.20"
EVERYWHERE = {
    "203.0.113.0 / 24": NETWORK,
    "203.0.113.0/024": NETWORK,
    "203.0.113.0/255.255.255.0": NETWORK,
    "203.0.113.0 netmask 255.255.255.0": NETWORK,
    "\u200e203.0.113.0/24\u200b\xa0": NETWORK,
    "192.0.2.10 -192.0.2.20": RANGE,
    "192.0.2.10\u2013192.0.2.20": RANGE,
    "192.0.2.10\xa0\u2014\xa0192.0.2.20": RANGE,
}
TYPED_ONLY = {
    "203.0.113.0 255.255.255.0": NETWORK,
    "203.0.113.0\t0.0.0.255": NETWORK,
    "203.0.113.*": NETWORK,
    "192.0.2.10-20": RANGE,
    "192.0.2.10 - 20": RANGE,
}
AMBIGUOUS = (
    *("203.0.113.0,255.255.255.0", "203.0.113.0;0.0.0.15", "255.255.255.0", "203.0.113.0 255.255.225.0"),
    *("203.0.113.7 255.255.255.0", "203.0.113.7 0.0.0.0", "0.0.0.0 255.255.255.255", "203.0.113.0/24 255.255.0.0"),
    *("203.0.113.010", "10/8", "192.168.1", "192.168.*", "3405803776", "203,0,113,7", "203.0.113.\u0667"),
    *("203.0.113.0 24", "203.0.113.0/\uff12\uff14", "192.0.2.20-10", "192.0.2.10-", "2001:db8::10-20", "0.0.0.0", "::"),
)


def options(**given):
    names = "allow", "allow_files", "deny", "undeny", "deny_files", "limits"
    return client_options.parse(**{name: [given[name]] if name in given else None for name in names})


@pytest.mark.parametrize(("text", "meaning"), [*EVERYWHERE.items(), *TYPED_ONLY.items()])
def test_a_network_is_understood(text, meaning):
    expected = parse_list("", meaning.encode()).ranges
    assert options(deny=text).deny == options(undeny=text).undeny == expected
    assert options(allow=text).allow.sources(4) == prefixes(expected, 4)
    assert session_ranges.parse(text).replace("/024", "/24") == meaning
    if text in EVERYWHERE:
        assert parse_list("", text.encode()).ranges == expected
    else:
        with pytest.raises(ValueError, match="must be"):
            parse_list("", text.encode())


@pytest.mark.parametrize("text", AMBIGUOUS)
def test_an_ambiguous_network_is_refused(text):
    for option in ("allow", "deny"):
        with pytest.raises(ValueError, match=f"^--{option}: "):
            options(**{option: text})
    with pytest.raises(ValueError, match=r"^RANGE: "):
        session_ranges.parse(text)


def test_masks_and_separators_mix_in_one_value():
    ranges = parse_ranges("192.0.2.1 192.0.2.128 255.255.255.128 198.51.100.7, 255.255.255.255")
    assert prefixes(ranges, 4) == ["192.0.2.1/32", "192.0.2.128/25", "198.51.100.7/32", "255.255.255.255/32"]


@pytest.mark.parametrize("text", ["20/m", "20/min", "20 / minute", "20 per minute", "20r/m"])
def test_a_rate_is_understood(text):
    assert options(limits=text).limit == {"rate": "20/m"}


@pytest.mark.parametrize(
    "text", ["1,500/m", "1,000", "10,000/h", "1,500", "1,5/s", "1.500/m", "1 500/m", "1k", "020/s", "20/ms", "\u0665"]
)
def test_an_ambiguous_limit_is_refused(text):
    with pytest.raises(ValueError, match=r"^--limit: "):
        options(limits=text)


@pytest.mark.parametrize(
    ("connections", "rate", "warns"), [(100, "20/m", False), (5, "20/s", False), (50, "100/s", True)]
)
def test_a_comma_still_separates_two_limits(connections, rate, warns):
    given = options(limits=f"{connections},{rate}")
    assert (given.limit, bool(given.warnings)) == ({"connections": connections, "rate": rate}, warns)


def test_ports_are_understood_or_refused():
    assert parse_port_list("80, 443, 5000 \u2013 5010 / TCP") == parse_port_list("80,443,5000-5010/tcp")
    for text in ("8,080", "27,015/udp", "8.080", "8 080", "5000-10", "\uff18\uff10"):
        with pytest.raises(ValueError, match=r"^PORTS: "):
            parse_port_list(text)
    with pytest.raises(ValueError, match="thousands separator"):
        parse_targets("192.168.1.20:8,080", parse_port_list("80,443"))


@pytest.mark.parametrize("command", ["gateway drain gw-a", "gateway remove gw-a", "server drain vps"])
@pytest.mark.parametrize("seconds", ["nan", "1,5"])
def test_a_timeout_must_be_a_number(folder, command, seconds):
    result = CliRunner().invoke(app, [*command.split(), "--timeout", seconds], obj=environment(folder))
    assert (result.exit_code, "--timeout" in result.output) == (2, True)
