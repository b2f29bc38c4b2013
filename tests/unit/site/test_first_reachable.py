"""A gateway chooses among its site's servers. The listeners are real, on loopback."""

import asyncio
import socket
from contextlib import ExitStack

import pytest
import uvloop

from orchestrator.site.join import client
from orchestrator.site.join.client import JoinClient, ask_any, first_reachable
from orchestrator.site.join.protocol import Unreachable


@pytest.fixture
def server():
    with ExitStack() as stack:

        def make(state):
            sock = stack.enter_context(socket.socket())
            sock.bind(("127.0.0.1", 0))
            if state != "closed":
                sock.listen(0)
            if state == "silent":  # a full backlog drops further SYNs
                stack.enter_context(socket.create_connection(sock.getsockname()))
            return JoinClient(*sock.getsockname())

        yield make


async def test_the_earliest_server_that_accepts_is_chosen(server, monkeypatch):
    monkeypatch.setattr(client, "HEAD_START_S", 3600)
    servers = [server(state) for state in ("closed", "up", "up")]
    assert await first_reachable(servers) == servers[1]


async def test_nothing_waits_for_the_timeout_of_a_silent_server(server, monkeypatch):
    monkeypatch.setattr(client, "CONNECT_TIMEOUT_S", 3600)
    servers = [server("silent"), server("up")]
    assert await first_reachable(servers) == servers[1]


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["commands", "the enroller"])
def test_a_request_skips_a_dead_server_on_either_event_loop(server, run):
    async def ask(each):
        return each

    servers = [server("closed"), server("up")]
    assert run(ask_any(servers, ask)) == servers[1]


async def test_the_error_names_the_first_server_if_none_accepts(server):
    servers = [server("closed"), server("closed")]
    with pytest.raises(Unreachable, match=f"port {servers[0].port} "):
        await first_reachable(servers)
