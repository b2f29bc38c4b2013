"""`bgplb egress lookup`, and the agent's part of the translation log."""

import gzip
import json
from contextlib import closing
from dataclasses import replace
from ipaddress import ip_address

import pytest
import yaml

from dataplane.sync.control import SyncConfig, SyncStatus, TranslationLogConfig
from dataplane.sync.log_files import FOLDER
from fsm.records import GatewayEgress
from orchestrator.agent.problems import Problems
from orchestrator.cli.lookup import parse_time
from orchestrator.client.errors import BgplbError
from orchestrator.config.files import parse
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway.conntrack_sync import translation_log_config
from tests.support.agents.sync_host import Host
from tests.support.kernel.connections import connection
from tests.support.kernel.logging_gateway import EPOCH_MS, PUBLIC, Gateway

AT = "2026-03-01T14:05:20Z"
CONFIG = {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:2379"]}, "lan": {"address": "10.10.0.11"}}


@pytest.fixture
def lookup(bgplb, cli_site, tmp_path):
    """The command on a gateway on which two tenants used port 20000 at `AT`, and one in IPv6 too."""
    cli_site.environment.etc.mkdir(exist_ok=True)
    (cli_site.environment.etc / "node-agent.yaml").write_text(yaml.safe_dump(CONFIG | {"state_dir": str(tmp_path)}))
    gateway = Gateway(tmp_path / FOLDER)
    inner, server, public = (ip_address(each).packed for each in ("fd00::2", "2001:db8:51::10", "2001:db8:2:ff::1"))
    ipv6 = connection()._replace(source=inner, target=server, answering=server, answered=public)
    with closing(gateway.recorder):
        gateway.run(19)
        gateway.recorder.passed([connection(), connection("10.0.0.3", protocol=6), ipv6])
        gateway.run(20)
    return lambda *words: bgplb("egress", "lookup", *words)


@pytest.mark.parametrize(
    "text",
    [
        "2026-03-01T14:05:00Z",
        "2026-03-01 15:05:00.000 +01:00",
        "2026-03-01T09:05:00-0500",
        "2026-03-01 14:05:00 UTC",
        "Sun, 1 Mar 2026 14:05:00 GMT",
        "01 Mar 2026 15:05 +0100 (CET)",
        "[01/Mar/2026:07:05:00 -0700]",
        "1772373900",
        "1772373900.000",
        "1772373900000",
    ],
)
def test_times_of_abuse_reports(text):
    assert parse_time(text) == EPOCH_MS


@pytest.mark.parametrize(
    "text",
    [
        *("2026-03-01T14:05:00", "2026-03-01", "20260301", "20260301140500", "", "0001-01-01T00:00+01:00"),
        *("Sun, 1 Mar 2026 14:05:00 CST", "1 Mar 2026 14:05:00 +2", "2026-03-01 14:05:00 GMT+2", "2026-02-30T00:00Z"),
    ],
)
def test_time_without_a_certain_zone_or_date_is_refused(text):
    with pytest.raises(BgplbError, match=r"--at .*: must be a time with its UTC offset"):
        parse_time(text)


def test_match_names_the_tenant(lookup):
    result = lookup(PUBLIC, "20000", "--at", AT, "--protocol", "UDP", "-o", "json")
    document = json.loads(result.stdout)
    assert (result.exit_code, document["result"], document["gaps"]) == (0, "found", [])
    assert document["matches"] == [
        {
            "tenants": [{"policy": "team-a/internet", "vpc": "vpc-1", "attachment": "lan", "node": "node-1"}],
            "protocol": "udp",
            "address": PUBLIC,
            "port": 20000,
            "inner": "10.0.0.2",
            "inner_port": 20000,
            "destination": "198.51.100.10",
            "destination_port": 9000,
            "ended": True,
            "first_seen": "2026-03-01T14:05:20.000Z",
            "last_seen": "2026-03-01T14:05:20.000Z",
        }
    ]


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (f"{PUBLIC} 20000 --at {AT}", 0, "ambiguous: 2 candidates"),
        (f"::ffff:{PUBLIC} --at {AT} --protocol udp", 0, "team-a/internet  vpc-1/lan   node-1  10.0.0.2"),
        (f"[2001:DB8:2:ff:0::1] 20000 --at {AT}", 0, "[2001:db8:51::10]:9000"),
        (f"{PUBLIC} 20000 --at {AT} --protocol 6", 0, "unknown: this gateway knew no tenant"),
        (f"{PUBLIC} 20000 --at 2026-03-01T14:05:30Z", 4, "no match\n"),
        (f"{PUBLIC} 20000 --at 2026-03-01T14:05:30Z --within 10s", 0, "team-a/internet"),
        (f"{PUBLIC} 20000 --at {AT} --destination 198.51.100.11", 4, "no match\n"),
        (f"{PUBLIC} 20000 --at 2026-02-01T00:00Z", 1, "the log begins later"),
        (f"{PUBLIC} 20000 --at 2026-04-01T00:00Z", 1, "the log ends earlier"),
        (f"192.0.2.201 20000 --at {AT}", 1, "no NetworkGateway with that address"),
        (f"{PUBLIC}:20000 --at {AT}", 3, "must be an IPv4 or IPv6 address, without a port"),
        (f"{PUBLIC} --at {AT} --destination 2001:db8::1", 3, "must be an IPv4 address"),
        (f"{PUBLIC} --at {AT} --protocol 256", 3, "--protocol '256': must be tcp, udp"),
        (f"{PUBLIC} --at {AT} --within 2d", 3, "--within '2d'"),
        (f"{PUBLIC} 65536 --at {AT}", 2, "65536"),
    ],
)
def test_result_and_exit_code(lookup, words, code, text):
    result = lookup(*words.split())
    assert (result.exit_code, text in result.output) == (code, True), result.output


def test_missing_or_newer_log_is_a_missing_prerequisite(bgplb, tmp_path):
    def error(*words):
        result = bgplb("egress", "lookup", PUBLIC, "--at", AT, *words)
        assert result.exit_code == 8
        return result.output

    assert "run this as root on a gateway" in error()
    assert "egress.log_size_mb" in error("--log", str(tmp_path)) + error("--log", str(tmp_path / "absent"))
    (file := tmp_path / f"00000001-{EPOCH_MS}.jsonl.gz").write_bytes(gzip.compress(b'["bgplb-translations",2,{}]\n'))
    assert "has format 2" in error("--log", str(tmp_path))
    assert "Not a directory" in error("--log", str(file))


def test_log_is_off_by_default_and_gets_the_tenants_of_all_network_gateways():
    def settings(**egress):
        fabric = {"interface": "eth1", "router": "2001:db8::1", "segments": "fcbb::/32", "locator": "fcbb:0:1::/48"}
        config = parse(yaml.safe_dump(CONFIG | {"egress": fabric | egress}).encode(), NodeAgentConfig, "file")
        one = GatewayEgress("fcbb:0:a::/48", (f"{PUBLIC}/32",), (), holders={"10.0.0.2/32": "a"}, probes=("p",))
        other = GatewayEgress("fcbb:0:b::/48", ("2001:DB8::1/128",), (), holders={"fd00::2/128": "b"})
        return translation_log_config(config, [one, other], tunnels=())

    assert settings() is None
    holders, folder = {"10.0.0.2/32": "a", "fd00::2/128": "b"}, "/var/lib/bgplb/translations"
    expected = TranslationLogConfig(folder, 2 << 20, 86_400, (PUBLIC, "2001:db8::1"), holders, ("p",))
    assert settings(log_size_mb=2, log_retention_days=1) == expected


def test_only_a_change_of_the_logs_storage_restarts_sync():
    log = TranslationLogConfig("/log", 1 << 20, 86_400)
    running = SyncConfig("lan0", "10.10.0.11", log=log)
    changes = replace(log, holders={"10.0.0.2/32": "a"}), replace(log, max_bytes=1), None
    assert [replace(running, log=each).needs_restart(running) for each in changes] == [False, True, True]


async def test_agent_reports_a_log_that_cannot_be_written_and_stays_ready():
    host = Host()
    problems = host.controller.runtime.problems = Problems(lambda *_, **__: None)
    await host.ready_at(1, "ok")
    host.last_status = SyncStatus(log_error="No space left on device")
    assert await host.ready_at(2)
    assert problems.messages() == ("translation log: tenants' connections are not recorded: No space left on device",)
    await host.ready_at(3, "ok")
    assert not problems
