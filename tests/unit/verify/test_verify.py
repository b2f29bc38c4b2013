"""`bgplb verify` without a lab: what it measures, and the input that it rejects."""

import asyncio
import json
import socket
import socketserver
import threading
import time
from xml.etree import ElementTree

import pytest
import typer

from orchestrator.cli import main
from orchestrator.cli.verify.command import default_pools
from orchestrator.client.errors import BgplbError
from orchestrator.verify import datapath, echo_client, failover, tcp_connect
from orchestrator.verify.drill import Step, is_settled, junit, outage_ms
from orchestrator.verify.picture import Point


def test_outage_lasts_from_first_failed_to_next_successful_connection() -> None:
    well = [Point(float(at), 1.0) for at in range(0, 1000, 10)]
    assert outage_ms(well) == 0
    cut = [Point(p.at_ms, None if 200 <= p.at_ms < 340 else 1.0) for p in well]
    assert outage_ms(cut) == 140
    for_good = [Point(p.at_ms, None if p.at_ms >= 200 else 1.0) for p in well]
    assert outage_ms(for_good) == 790


def test_failover_drill_needs_a_healthy_pool_with_a_standby() -> None:
    assert is_settled({"state": "ActiveHealthy", "standby": "gw-b"})
    assert not is_settled({"state": "ActiveHealthy", "standby": None})
    assert not is_settled({"state": "Held", "standby": "gw-b"})


def test_junit_report_lists_failed_steps() -> None:
    suite = ElementTree.fromstring(junit([Step("planned", "0 lost"), Step("unplanned", "<9 s>", ok=False)], 17.0))
    assert (suite.get("tests"), suite.get("failures")) == ("2", "1")
    assert [case.findtext("failure") for case in suite] == [None, "<9 s>"]


@pytest.mark.parametrize("turns", range(1, 5))
def test_client_stall_is_not_counted_as_a_lost_connection(turns: int, capsys: pytest.CaptureFixture[str]) -> None:
    """On a busy host, the probing process may be descheduled for longer than its timeout."""

    async def stand_still(port: int) -> None:
        knocking = asyncio.create_task(tcp_connect.connect_once(socket.AF_INET, ("127.0.0.1", port)))
        for _ in range(turns):
            await asyncio.sleep(0)
        time.sleep(tcp_connect.CONNECT_TIMEOUT_S + 0.1)  # noqa: ASYNC251 - that is what is tried
        await knocking

    with socket.create_server(("127.0.0.1", 0)) as service:
        asyncio.run(stand_still(service.getsockname()[1]))
    _, took_ms = capsys.readouterr().out.split()
    assert took_ms != "-"


def test_refused_connection_is_counted_as_lost(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as service:
        place = service.getsockname()
    asyncio.run(tcp_connect.connect_once(socket.AF_INET, place))
    assert capsys.readouterr().out.split()[1] == "-"


class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(65536):
            self.request.sendall(data)


def test_verify_datapath_tests_an_address_without_the_lab_plugin(bgplb, monkeypatch, tmp_path):
    monkeypatch.setattr(main, "_plugins", dict)
    with socketserver.TCPServer(("127.0.0.1", 0), Echo) as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        udp.connect(udp.getsockname())  # holds the port, and refuses every other sender
        threading.Thread(target=tcp.serve_forever, args=(0.01,), daemon=True).start()
        ports = "--tcp-port", str(tcp.server_address[1]), "--udp-port", str(udp.getsockname()[1])
        result = bgplb("verify", "datapath", "127.0.0.1", *ports, "--json", str(tmp_path / "rows.json"))
        tcp.shutdown()
    rows = {row["test"]: row for row in json.loads((tmp_path / "rows.json").read_text())["rows"]}
    assert int(rows["TCP"]["found"].split()[0]) > 0
    assert (result.exit_code, rows["UDP"]["found"], rows["failover"]["ok"]) == (1, "0 / 150", None)
    header, *lines = result.stdout.splitlines()
    assert header.split() == ["RESULT", "TEST", "CONDITION", "SPECIFICATION", "MEASURED"]
    assert any(line.startswith("WORSE   UDP ") and line.endswith("  0 / 150") for line in lines)


def test_verify_datapath_times_out_on_a_silent_service(bgplb, monkeypatch):
    monkeypatch.setattr(datapath, "CLIENT_TIMEOUT_S", 0.05)
    with socket.socket(type=socket.SOCK_DGRAM) as udp, socket.create_server(("127.0.0.1", 0)) as tcp:
        udp.bind(("127.0.0.1", 0))
        ports = "--tcp-port", str(tcp.getsockname()[1]), "--udp-port", str(udp.getsockname()[1])
        assert bgplb("verify", "datapath", "127.0.0.1", *ports).exit_code == 7


def test_verify_datapath_without_an_address_exits_8_if_the_lab_plugin_is_missing(bgplb, monkeypatch):
    assert callable(main.plugin_hook("lab", "verify_datapath"))
    monkeypatch.setattr(main, "_plugins", dict)
    result = bgplb("verify", "datapath")
    assert result.exit_code == 8 and "the lab plug-in is not installed" in result.stderr


def test_a_port_out_of_range_is_a_usage_error(bgplb):
    result = bgplb("verify", "failover", "web", "--connect", "127.0.0.1:65536")
    assert result.exit_code == 2 and "from 1 to 65535" in result.stderr


FORWARD = {"address": "10.79.0.1", "protocol": "tcp", "port": 443, "end_port": 443, "check": "EveryPort"}
MAPPING = {"address": "", "protocol": "tcp", "port": 400, "end_port": 500, "to": "10.79.0.1"}


def test_verify_failover_defaults_to_exposed_services_or_the_only_pool():
    web, mail, exposed = {"name": "web"}, {"name": "mail"}, {"name": "expose-tcp-443", "forwards": [FORWARD]}
    assert default_pools([web]) == [web]
    assert default_pools([web, exposed, exposed]) == [exposed, exposed]
    for pools, message in (([web, mail], "name the pool"), ([], "bgplb expose")):
        with pytest.raises((BgplbError, typer.BadParameter), match=message):
            default_pools(pools)


@pytest.mark.parametrize(
    ("forward", "mapping", "service"),
    [
        ({}, {}, ("0.0.0.0", 443)),
        ({}, {"address": "203.0.113.10"}, ("203.0.113.10", 443)),
        ({"address": "fd79::1"}, {"to": "fd79::1"}, ("::", 443)),
        ({"address": "192.0.2.10"}, {}, ("192.0.2.10", 443)),
        ({"protocol": "udp"}, {}, None),
        ({"check": "Host"}, {}, None),
    ],
)
def test_verify_client_targets_the_public_address_and_port_of_an_exposed_tcp_service(forward, mapping, service):
    assert failover.exposed_service({"forwards": [FORWARD | forward], "port_mappings": [MAPPING | mapping]}) == service


@pytest.mark.parametrize(
    ("mapping", "service", "restricted"),
    [
        ({}, ("203.0.113.10", 443), True),
        ({}, ("203.0.113.10", 80), False),
        ({}, ("::", 443), False),
        ({"address": "203.0.113.11"}, ("203.0.113.10", 443), False),
        ({"address": "203.0.113.11"}, ("10.79.0.1", 443), True),
        ({"protocol": "udp"}, ("203.0.113.10", 443), False),
    ],
)
def test_verify_knows_which_services_have_an_allow_list(mapping, service, restricted):
    pool = {"port_mappings": [MAPPING, MAPPING | mapping | {"sources": ["198.51.100.0/24"]}]}
    assert failover.is_restricted(pool, service) is restricted


def test_echo_requests_overlap_on_a_slow_path_and_stop_at_a_dead_service() -> None:
    full, asked = threading.Barrier(echo_client.MAX_IN_FLIGHT, timeout=30), []
    assert echo_client.count_replies(lambda _: full.wait() >= 0, 20) == 20
    assert echo_client.count_replies(lambda number: bool(asked.append(number)), 150) == 0
    assert (
        echo_client.MAX_CONSECUTIVE_FAILURES
        <= len(asked)
        <= echo_client.MAX_CONSECUTIVE_FAILURES + echo_client.MAX_IN_FLIGHT
    )
