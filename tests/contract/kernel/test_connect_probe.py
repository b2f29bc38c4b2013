"""The TCP probe through a real tunnel passes if the responder answers, and fails if a firewall rejects it."""

import pytest

from dataplane.probe import connect as connect_probe
from dataplane.probe.connect import ConnectProbe
from dataplane.probe.prober import Prober
from orchestrator.process.clock import BootClock
from tests.support.kernel.namespaces import inside
from tests.support.kernel.tunnel_path import FROM_TO, MTU, TunnelPath, wait_for_handshake
from tests.support.kernel.tunnel_path import path as path
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

FIREWALL = """
table inet firewall {{
  chain forward {{
    type filter hook forward priority 0;
    ct state established,related accept
    meta l4proto {{ icmp, ipv6-icmp }} accept
    {verdict}
  }}
}}
"""
"""A typical manually written firewall, equivalent to what `ufw enable` installs."""


@pytest.mark.parametrize("version", [4, 6])
async def test_firewall_blocking_new_connections_fails_only_the_connect_probe(
    path: TunnelPath, version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connect_probe, "INTERVAL_S", 0.1)
    monkeypatch.setattr(connect_probe, "PASSING_INTERVAL_S", 0.2)
    await wait_for_handshake(path, version)
    source, to = FROM_TO[version]
    messages: list[str] = []
    new = ConnectProbe(path.edge_device, source, to, BootClock(), lambda: messages.append(new.status), path.edge)
    known = Prober(path.edge_device, source, to, 20, BootClock(), lambda _: None, MTU, path.edge)
    assert new.status == "unknown"
    new.start()
    known.start()
    try:
        await eventually(lambda: messages == ["passing"] and known.evaluate().status == "passing", "both pass", 30)
        for verdict in ("drop", "reject", "reject with tcp reset", "reject with icmpx type admin-prohibited"):
            done = inside(path.gateway, "nft", FIREWALL.format(verdict=verdict))
            assert done.returncode == 0, done.stderr
            await eventually(lambda: messages[-1] == "failing", f"failing: {verdict}", 30)
            assert known.evaluate().status == "passing"
            inside(path.gateway, "nft", "delete", "table", "inet", "firewall")
            await eventually(lambda: messages[-1] == "passing", f"passing after: {verdict}", 30)
    finally:
        new.close()
        known.close()


async def test_connect_probe_stays_unknown_without_its_device(
    path: TunnelPath, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connect_probe, "INTERVAL_S", 0.05)
    source, to = FROM_TO[4]
    probe = ConnectProbe("bgplb-none", source, to, BootClock(), lambda: None, path.edge)
    probe.start()
    await eventually(lambda: probe.missed >= connect_probe.FAILING_AFTER, "some are missed", 30)
    assert (probe.status, probe.has_replied) == ("unknown", False)
    probe.close()
