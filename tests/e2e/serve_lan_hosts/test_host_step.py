"""A LAN host's one step, from the packages and with default settings: clients are seen, and survive a power cut."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN, printed_steps
from tests.support.internals import host_step_name, undo_line
from tests.support.notify.receivers import inside
from tests.support.sites.home_site import CLIENT, GATEWAYS, PUBLIC, SERVER, SERVICE
from tests.support.sites.quick_start import QuickStart

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(800)]

HOST, SECOND_GATEWAY = "192.168.1.21", "192.168.1.12"
ECHO = """
import asyncio, contextlib, sys
async def serve(reader, writer):
    with contextlib.suppress(OSError):
        while await reader.read(4096):
            writer.write(writer.get_extra_info("peername")[0].encode())
async def main():
    await (await asyncio.start_server(serve, "0.0.0.0", int(sys.argv[1]), backlog=512)).serve_forever()
asyncio.run(main())
"""
HOME_LINE = f"""table inet test {{
    chain c {{ type filter hook forward priority 0; oifname "out" ip daddr {CLIENT} counter; }}
}}"""
"""With br_netfilter, the frames that the router's LAN bridge only switches pass this hook too."""


class Site(QuickStart):
    def echo(self, host, port):
        self._start(host, "-c", ECHO, str(port))
        self.wait(lambda: host.run("ss", "-Hltn", f"sport = {port}"), f"port {port}")

    def connect(self, port, count=1, timeout_s=15):
        def one(_):
            return inside(self.client.pid, socket.create_connection, (PUBLIC, port), timeout_s)

        with ThreadPoolExecutor(20) as threads:
            return [self.enter_context(each) for each in threads.map(one, range(count))]

    def seen_as(self, port):
        with suppress(OSError), self.connect(port, timeout_s=2)[0] as connection:
            return sources([connection])[0]
        return ""

    def owner_of(self, port):
        return self.pool(f"expose-tcp-{port}")["owner"]

    def move(self, port, target=""):
        target = target or min(set(GATEWAYS) - {self.owner_of(port)})
        if self.owner_of(port) != target:
            self.enter(SERVER, f"bgplb pool move expose-tcp-{port} --to {target} --reason test")


def sources(connections):
    """Return the address at which the service sees each connection; "" for one that is lost."""

    def ask(connection):
        with suppress(OSError):
            connection.sendall(b"?")
            return connection.recv(99).decode()
        return ""

    with ThreadPoolExecutor(len(connections)) as threads:
        return list(threads.map(ask, connections))


def test_one_step_serves_all_ports_through_a_power_cut_and_can_be_undone(tmp_path):
    with Site(tmp_path, tools=["nftables"], installed=True) as site:
        site.init_and_join()
        site.add_hosts({"nas": HOST})
        nas, seen = site["nas"], [CLIENT] * 200
        site.router.run("nft", HOME_LINE)
        for host, port in ((nas, 80), (nas, 81), (site["gw-b"], 82)):
            host.type(f"ufw allow {port}/tcp")
            site.echo(host, port)
        site.echo(site.service, 83)
        rules = nas.type("ip rule")

        printed = site.enter(SERVER, f"bgplb expose 80/tcp --to {HOST}", ExitCode.PREREQUISITE)
        site.move(80)
        assert site.seen_as(80) == "", "closed on every gateway"
        print(nas.type(printed_steps(printed)[HOST]))
        site.wait(lambda: site.seen_as(80) == CLIENT, "the first port")
        for port, host in ((81, HOST), (82, SECOND_GATEWAY)):
            done = site[SERVER].ask("bgplb", "expose", f"{port}/tcp", "--to", host, timeout_s=90)
            assert (done.returncode, site.seen_as(port)) == (0, CLIENT), done.stdout + site.diagnosis()

        site.enter(SERVER, f"bgplb expose 83/tcp --to {SERVICE} {HIDDEN}")
        hidden = site.connect(83)
        words = f"bgplb expose 83/tcp --to {SERVICE} --keep-client-address"
        printed = site[SERVER].ask(*words.split(), timeout_s=90).stdout
        assert site.seen_as(83) == sources(hidden)[0] != CLIENT, "hidden until the step"
        site.type_on(SERVICE, printed_steps(printed)[SERVICE])
        site.wait(lambda: site.seen_as(83) == CLIENT, "the conversion")
        assert sources(hidden) != [""]
        hidden[0].close()

        site.wait(lambda: site.status()["verdict"]["word"] == "OK", "the end of the hidden connection")
        site.move(80, "gw-a")
        site.move(82, "gw-b")
        on_host, on_gateway = site.connect(80, 200), site.connect(82, 200)
        assert sources(on_host) == sources(on_gateway) == seen
        site.move(82, "gw-a")
        assert sources(on_gateway) == seen
        site.power_off("gw-a")
        assert sources(on_host) == sources(on_gateway) == seen
        print("200 of 200 connections to each service have survived the power cut", flush=True)

        site.power_off("nas")
        site.power_on("nas", before_network=f"{host_step_name(HOST)}.service")
        site.echo(nas, 81)
        site.wait(lambda: site.seen_as(81) == CLIENT, "a learnt port after a reboot")
        site[SERVER].ask("bgplb", "expose", "remove", "80/tcp", "--wait", "0")
        site.wait(lambda: "sport 80 " not in nas.type("ip rule"), "the withdrawal")
        nas.type(undo_line(HOST))
        assert site.seen_as(81) == "" and nas.type("ip rule; ls /etc | grep bgplb || true") == rules
        site.wait(lambda: "clients_waiting" in site["gw-b"].type("nft list table inet bgplb"), "the port's closing")
        assert "packets 0 " in site.router.run("nft", "list table inet test")
