"""With default settings, a planned move keeps every connection, also while the edge agent and the leader restart."""

import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from threading import Event

import pytest
from bgplb_lab import roles
from bgplb_lab.demo import EDGE
from bgplb_lab.faults import catalog as faults
from bgplb_lab.home import ADDRESSES, PUBLIC
from bgplb_lab.topology import Service

from tests.support.host_step import HIDDEN
from tests.support.internals import in_namespace
from tests.support.lab.home import SERVICE, home_lab
from tests.support.waiting import until, until_equal

pytestmark = [pytest.mark.alone, pytest.mark.lab]

ON_GATEWAY, ON_LAN = PORTS = 7001, 7002
EACH = 200
WHO = """
import asyncio, socket
async def serve(reader, writer):
    while await reader.readline():
        writer.write(f"{socket.gethostname()} {writer.get_extra_info('peername')[0]}\\n".encode())
    writer.close()
async def main():
    await (await asyncio.start_server(serve, "0.0.0.0", 7000, backlog=512)).serve_forever()
asyncio.run(main())
"""


def with_service(topology):
    service = Service("who", (sys.executable, "-I", "-S", "-c", WHO))
    hosts = {n: replace(m, services=(*m.services, service)) for n, m in topology.machines.items() if n in ADDRESSES}
    return replace(topology, machines=topology.machines | hosts)


def connect(lab, port):
    with in_namespace(f"/proc/{lab.pid('client')}/ns/net"):
        return socket.create_connection((PUBLIC, port), 10)


def gateways(connections):
    """The gateway of each: it is the service's host, or the address that a LAN host sees."""
    by_address = {address: name for name, address in ADDRESSES.items()}
    for each in connections:
        each.sendall(b"\n")
    answers = [each.recv(99).decode().split() for each in connections]
    return [by_address.get(source, host) for host, source in answers]


@contextmanager
def busy(connections):
    done = Event()

    def use():
        while not done.wait(0.02):
            gateways(connections)

    with ThreadPoolExecutor(1) as threads:
        using = threads.submit(use)
        try:
            yield
        finally:
            done.set()
        using.result()


def test_200_connections_to_a_lan_host_and_to_a_gateway_outlast_a_move_and_restarts():
    with home_lab("former", with_service) as lab, ExitStack() as sockets:
        for port, target in ((ON_GATEWAY, ["gateway:7000"]), (ON_LAN, [f"{SERVICE}:7000", HIDDEN])):
            done = lab.expose(f"{port}/tcp", "--to", *target)
            assert done.returncode == 0, done.stdout + done.stderr
        lab.wait_until_ok()
        pools = [f"expose-tcp-{port}" for port in PORTS]
        before = [lab.owner(pool) for pool in pools]
        after = ["gw-b" if each == "gw-a" else "gw-a" for each in before]

        def opened(count):
            with ThreadPoolExecutor(20) as threads:
                ports = [port for port in PORTS for _ in range(count)]
                return list(map(sockets.enter_context, threads.map(lambda port: connect(lab, port), ports)))

        def remaining():
            by_name = {each["name"]: each for each in lab.status()["pools"]}
            return [
                [(x["gateway"], x["connections"]) for x in by_name[pool].get("former_owners", ())] for pool in pools
            ]

        old, counted = opened(EACH), [[(gateway, EACH)] for gateway in before]
        assert gateways(old) == (expected := [gateway for gateway in before for _ in range(EACH)])
        with busy(old[::10]):
            for pool, target in zip(pools, after, strict=True):
                done = lab.bgplb("pool", "move", pool, "--to", target, "--reason", "test")
                assert done.returncode == 0, done.stdout + done.stderr
            new = opened(1)
            until_equal(remaining, counted, 30)
            for fault, host in (("edge-agent-kill", EDGE), ("orchestrator-kill", roles.leader(lab))):
                faults.inject(lab, fault, host)
                assert gateways(opened(1)) == after
                faults.heal(lab, fault, host)
                lab.wait_until_ok()
                until_equal(remaining, counted, 30)
        assert gateways(old) == expected
        with busy(new):
            for each in old:
                each.close()
            until_equal(remaining, [[], []], 30)
            until(lambda: "kept" not in lab.run_on(EDGE, "nft", "list ruleset"), "the rules go")
        assert gateways(new) == after
        lab.wait_until_ok()
        assert "kernel state restored" not in "".join(x.read_text() for x in lab.log_folder(EDGE).glob("*"))
