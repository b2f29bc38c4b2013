"""The tests of `bgplb verify datapath` that need only an echo service in the pool."""

import json
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from rich.table import Table

from dataplane.host.programs import start_script
from orchestrator.cli.verify import echo_client
from orchestrator.client.errors import BgplbError, ExitCode

ECHO = 7
"""The echo service's port (RFC 862)."""
ASK_TIMEOUT_S = 60.0

Answers = Mapping[str, Any]
Ask = Callable[..., Answers]
"""Runs echo_client.py with (mode, address, port, count, bytes) and returns its result."""


@dataclass(frozen=True)
class Row:
    """One test result. `ok` is None if the test was skipped."""

    test: str
    condition: str
    wanted: str
    found: str
    ok: bool | None


def counted(test: str, condition: str, answers: Sequence[Answers], more: Mapping[str, bool] | None = None) -> Row:
    """Build a test result from the echo client's counts. It passes if every request was answered.

    `more` maps the descriptions of additional checks to their results, which must all be True as well.
    """
    more, whole = more or {}, f"{answers[0]['count']} / {answers[0]['count']}"
    ratios = [f"{each['answered']} / {each['count']}" for each in answers]
    good = all(each["answered"] == each["count"] for each in answers) and all(more.values())
    return Row(test, condition, whole, "; ".join([", ".join(ratios), *more]), good)


def passing(ask: Ask, addresses: Sequence[str], udp_port: int, tcp_port: int) -> list[Row]:
    """Run the TCP, UDP and path MTU tests against `addresses` with the client `ask`; return a row for each."""

    def of_each(how: str, port: int, count: int, size: int) -> list[Answers]:
        return [ask(how, address, port, count, size) for address in addresses]

    whole = of_each("df", udp_port, 10, 1400)
    sizes = {f"path MTU {each['mtu']}" if each["mtu"] else "no path MTU": each["mtu"] is not None for each in whole}
    return [
        counted("TCP", "a new connection each time", of_each("tcp", tcp_port, 150, 64)),
        counted("UDP", "round trip", of_each("udp", udp_port, 150, 64)),
        counted("large TCP answer", "8,000 bytes", of_each("tcp", tcp_port, 20, 8000)),
        replace(counted("path MTU discovery", "UDP with DF", whole, sizes), wanted="Packet Too Big arrives"),
    ]


def fragments(ask: Ask, address: str, port: int) -> Row:
    """Test UDP datagrams that the client has to fragment."""
    return counted("IPv4 fragments", "4,000-byte UDP", [ask("udp", address, port, 10, 4000)])


def _run_client(*arguments: object) -> Answers:
    """Run echo_client.py on this host and return its result. Raises BgplbError."""
    with start_script(echo_client, *map(str, arguments), stdout=subprocess.PIPE) as process:
        try:
            output, _ = process.communicate(timeout=ASK_TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            raise BgplbError(ExitCode.TIMED_OUT, f"the echo test did not finish within {ASK_TIMEOUT_S:g} s") from error
        finally:
            process.kill()
    if process.returncode:
        raise BgplbError(ExitCode.CHECK_FAILED, f"the echo client exited with code {process.returncode}")
    return dict(json.loads(output))


def installed(address: str, udp_port: int, tcp_port: int) -> list[Row]:
    """Run the echo tests against the service at `address` in a real site, and return one result per test.

    This host must be outside the site. Tests that need a lab are listed as not tested.
    """
    rows = passing(_run_client, [address], udp_port, tcp_port)
    if ":" not in address:
        rows.append(fragments(_run_client, address, udp_port))
    rows.append(Row("return path", "pod on a non-gateway node", "source address preserved", "not tested", None))
    rows.append(Row("failover", "power cut of the active gateway", "about 3 s, same address", "not tested", None))
    return rows


def table(rows: Sequence[Row]) -> Table:
    """Return a table of the data path tests with each one's outcome, expected value and measured value."""
    found = Table(title="data path tests", title_justify="left")
    for column in ("", "test", "condition", "specification", "measured"):
        found.add_column(column)
    words = {True: "[green]ok[/]", False: "[bold red]WORSE[/]", None: "-"}
    for row in rows:
        found.add_row(words[row.ok], row.test, row.condition, row.wanted, row.found)
    return found
