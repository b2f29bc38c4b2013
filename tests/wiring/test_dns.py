"""An orchestrator process that starts without etcd, with loopback as the tunnel to its gateway."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest

from dataplane.edge_views import ViewChannel
from fsm.records.reports import EdgeView
from orchestrator.daemon import state_file
from orchestrator.notify import state
from orchestrator.notify.servers import evidence, watch
from tests.contract.store.cluster import free_ports
from tests.name_server import KEY_FILE, NAME, SECRET, Knot
from tests.notify.receivers import HttpReceiver
from tests.wiring.test_notify import Server

ADDRESSES = {"dead": "203.0.113.1", "vps": "203.0.113.2"}


@pytest.mark.timeout(240)
async def test_a_restarted_survivor_removes_the_record_and_reports_in_the_dead_servers_place(tmp_path, monkeypatch):
    monkeypatch.delenv("BGPLB_CONFIG", raising=False)
    with Knot(tmp_path) as knot, HttpReceiver() as web:
        edge, gateway = (f"127.{knot.port // 256}.{knot.port % 256}.{end}" for end in (1, 2))
        servers = tuple(evidence.Server(name, "g", address, (address,)) for name, address in ADDRESSES.items())
        layout = evidence.Layout(servers, {"g": ("gw",)}, {"gw": ("lo", edge, gateway)})
        state_file.save(tmp_path / "state" / watch.STATE_FILE, watch.Saved(layout))
        state_file.save(tmp_path / "state" / state.FILE, state.State(1, sender="dead"))
        knot.edit(*(f"set www 30 A {address}" for address in ADDRESSES.values()))
        server = Server(tmp_path, SimpleNamespace(endpoints=[f"http://127.0.0.1:{free_ports(1)[0]}"]), web)
        for line in (
            f"notify add {web.url}",
            f"dns set {NAME} --server {knot.address} --port {knot.port} --key-file -",
        ):
            await asyncio.to_thread(server.bgplb, *line.split(), stdin=KEY_FILE)
        try:
            server.start()
            with closing(ViewChannel("lo", gateway, edge)) as channel:
                while len(web.events()) < 2:
                    channel.send(EdgeView(reached=("vps",), lost=("dead",)))
                    await asyncio.sleep(0.5)
        finally:
            server.daemon.process.kill()
            server.daemon.end()
        assert knot.addresses() == {ADDRESSES["vps"]}
        assert [event["kind"] for event in web.events()] == ["servers", "change"]
        assert SECRET not in server.daemon.log.read_text() and not server.daemon.events("internal error")
