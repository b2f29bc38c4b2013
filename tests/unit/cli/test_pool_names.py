"""Every command that takes a pool takes its label or port too, and never answers about another pool."""

from dataclasses import replace

import pytest

from fsm.records import PoolSpec
from fsm.records.forwarding import PortMapping
from orchestrator import api
from orchestrator.cli import pool as pool_commands
from orchestrator.cli.local_orchestrator import LocalOrchestrator
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.pool_names import KnownPool, PublicPorts, resolve_pool
from orchestrator.client.status import fetch_status
from orchestrator.store.schema.records import decode
from tests.support.cli.exposing import HOST, expose, folder, pools
from tests.support.cli.fakes import KEYS, POOL

__all__ = ["folder"]

KNOWN = [
    KnownPool("http", "web", [PublicPorts("", "tcp", 80, 80)]),
    KnownPool("https", "web", [PublicPorts("", "tcp", 443, 443)]),
    KnownPool("quic", "http", [PublicPorts("", "udp", 443, 443)]),
    KnownPool("voice", "My Phone", [PublicPorts("2001:db8::1", "udp", 5000, 5010)]),
    KnownPool("next", "v1.2"),
]


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("http", "http"),
        ("http.2", "http.2"),
        ("My Phone", "voice"),
        ("My Phone.0", "voice.0"),
        ("v1.2", "next"),
        ("80", "http"),
        ("80/TCP", "http"),
        ("80/tcp.1", "http.1"),
        ("443/udp", "quic"),
        ("5005/udp", "voice"),
        ("[2001:db8:0::1]:5000-5010/udp", "voice"),
        *((each, ExitCode.BAD_INPUT) for each in ("web", "web.1", "443")),
        *((each, ExitCode.NOT_FOUND) for each in ("", "80/udp", "5000-5011", "192.0.2.1:80", "1.2:80", "my phone")),
    ],
)
def test_resolution(given, meant):
    try:
        assert resolve_pool(given, KNOWN) == meant
    except BgplbError as error:
        assert error.code == meant


@pytest.fixture
def labelled(cli_site):
    spec = decode(cli_site.server.items[KEYS.spec("EIPPool", POOL)].value, PoolSpec)
    mappings = (PortMapping("", "tcp", 80, 80, "192.0.2.1"),)
    cli_site.put(KEYS.spec("EIPPool", POOL), replace(spec, label="web", port_mappings=mappings))
    return cli_site


@pytest.mark.parametrize(
    "words",
    [
        "status {} -o json",
        "fsm dump {} --history 5",
        "history explain {}",
        "pool move {} --to gw-b --reason x --dry-run",
        "pool drain {} --reason x",
        "pool hold {} --reason x",
    ],
)
def test_command_takes_a_label_or_port_and_refuses_an_unknown_name(labelled, bgplb, words):
    def run(name):
        result = bgplb(*words.format(name).split())
        return result.exit_code, result.stdout.count(POOL), result.stderr

    assert run("web") == run("80/tcp") == run(POOL) and run(POOL)[0] in (0, 1)
    assert {each.subject for each in labelled.leader.requests} <= {POOL}
    assert run("wbe") == (4, 0, f"bgplb: there is no pool 'wbe'; known pools: {POOL}\n")


def test_api_takes_a_label_and_has_no_history_of_an_unknown_pool(labelled, monkeypatch):
    monkeypatch.setattr(api, "Environment", lambda: labelled.environment)
    client = api.Client()
    assert client.history("web") == client.history(POOL) != []
    assert client.history("wbe") == []
    assert client.move("80/tcp", to="gw-a", reason="x")["name"] == labelled.leader.requests[0].subject == POOL


def test_commands_that_ask_an_orchestrator_take_a_label(labelled, bgplb, monkeypatch):
    status = fetch_status(labelled.environment, None, None, None)

    def query(*arguments):
        match arguments[-1]:
            case {"cmd": "status"}:
                return status
            case {"cmd": "acknowledge", "names": names}:
                return {"ids": list(names)} if set(names) == {POOL, "gw-a"} else {"not_found": "no such problem"}
            case {"pool": name} if name == POOL:
                return {"pool": name}
        raise BgplbError(ExitCode.REFUSED, "no such pool")

    monkeypatch.setattr(pool_commands, "_query_orchestrator", query)
    monkeypatch.setattr(LocalOrchestrator, "query", query)
    (labelled.folder / "orchestrator.yaml").write_text(
        "name: orch-1\nmanifests: /nowhere\netcd: {endpoints: ['http://127.0.0.1:1']}\n"
    )
    assert POOL in bgplb("pool", "addresses", "web", "-o", "json").stdout
    assert POOL in bgplb("problem", "ack", "web", "gw-a", "--for", "1h", "--reason", "x").stdout


@pytest.mark.parametrize("label", ["blog", "Zoë"])
def test_expose_remove_takes_the_label_of_one_pool(folder, label):
    expose(folder, f"80,443 --to {HOST} --label site")
    expose(folder, f"8080 --to {HOST} --label {label}")
    assert "several pools" in expose(folder, "remove site", ExitCode.BAD_INPUT)
    expose(folder, f"remove {label}")
    assert set(pools(folder)) == {"expose-tcp-80", "expose-tcp-443"}


def test_repeated_removal_of_a_pool_spares_another_with_that_label(folder, cli_site, bgplb):
    expose(folder, f"80 --to {HOST} --label shop")
    cli_site.put(KEYS.spec("DeletedPool", "shop.7"), {"name": "shop"})
    assert bgplb("expose", "remove", "shop", "--wait=0").exit_code == 0
    assert set(pools(folder)) == {"expose-tcp-80"}
