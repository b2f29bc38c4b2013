"""`bgplb expose` on a manifest folder. Packets are tested in tests/e2e/expose_services/test_expose.py."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
import typer.main
from typer.testing import CliRunner

from dataplane.host import atomic_file
from dataplane.host.networks import HostNetwork
from dataplane.host.sockets import Listener
from fsm.records import HealthCheck
from fsm.records.forwarding import Forward, PortMapping
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.expose import networks, server
from orchestrator.manifests.folder import read_folder
from tests.support.cli.exposing import environment, expose, files, folder, routes
from tests.support.host_step import HIDDEN

__all__ = ["folder"]

WEB = "443/tcp --to 192.168.1.20:8443"


def test_expose_adds_changes_and_removes_a_port_idempotently(folder):
    before = files(folder)
    assert "portMappings" in expose(folder, f"{WEB} --dry-run")
    assert files(folder) == before
    assert "created" in expose(folder, WEB)
    pool = read_folder(folder).pools[0]
    assert pool.port_mappings == (PortMapping("", "tcp", 443, 443, "10.79.0.1"),)
    assert pool.forwards == (Forward("10.79.0.1", "tcp", 443, 443, "192.168.1.20", 8443, masquerade=False),)

    file = folder / "expose-tcp-443.yaml"
    file.write_text(file.read_text() + "  failover: Manual  # mine\n")
    assert "unchanged" in expose(folder, WEB)
    assert "# mine" in file.read_text()
    assert "updated" in expose(folder, "--to gateway 443 --http-path /up")
    pool = read_folder(folder).pools[0]
    assert (pool.manual, pool.forwards[0].target) == (True, "gateway:443")
    assert pool.health_check == HealthCheck("10.79.0.1", 443, "/up")

    expose(folder, "443/tcp --to fd00::20")
    for _ in range(2):
        expose(folder, "remove 443/tcp")
        assert files(folder) == before


def test_a_label_is_listed_and_stays_until_it_is_replaced_or_removed(folder):
    def label(options):
        expose(folder, f"{WEB} {options}")
        return read_folder(folder).pools[0].label

    assert label("--label Küche") == label("--check host") == "Küche"
    env = Environment(etc=folder.parent, run=folder.parent)
    assert "expose-tcp-443  Küche" in CliRunner().invoke(app, ["expose", "list"], obj=env).output
    assert "no longer labelled Küche" in expose(folder, f"{WEB} --label nextcloud")
    for text in ("no", "443", "1e3", "0o7", "y", "{a:b}", ""):
        assert label(f"--label={text}") == text
    assert "label" not in files(folder)["expose-tcp-443.yaml"]


def test_expose_options_configure_or_disable_the_health_check(folder):
    def pool(options):
        expose(folder, f"{WEB} {options}")
        return read_folder(folder).pools[0]

    assert pool("--check-interval 30").forwards[0].check_interval_s == 30
    https = HealthCheck("10.79.0.1", 443, "/up", "www.example.com", 30, tls=True)
    assert pool("--https-path /up --http-host www.example.com").health_check == https
    assert pool("--verify-certificate").health_check == replace(https, verify_certificate=True)
    assert pool("--http-path /up --check-interval 5").health_check == replace(https, interval_s=5, tls=False)
    assert pool("--check none").check_disabled
    env = Environment(etc=folder.parent, run=folder.parent)
    assert "not checked" in CliRunner().invoke(app, ["expose", "list"], obj=env).output
    assert not pool("--check every-port").check_disabled
    expose(folder, "53/udp --to gateway --udp-request 00")
    expose(folder, "53/udp --to gateway --check none")
    assert "check: FirstPort" in expose(folder, "53/udp --to gateway --udp-request 00 --dry-run")


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("0/tcp --to gateway", 3, "within 1 to 65535"),
        ("90-80/udp --to gateway", 3, "ascending"),
        ("80 --to gateway --http-path / --https-path /", 3, "either --http-path or --https-path"),
        ("80 --to gateway --http-host www.example.com", 3, "need --http-path or --https-path"),
        ("80 --to gateway --https-path / --verify-certificate", 3, "verifyCertificate"),
        ("80/udp --to gateway --https-path /", 3, "--https-path needs a TCP port"),
        (f"80 --to gateway --label {'x' * 41}", 3, "up to 40 printable characters"),
        ("80 --to gateway --label a\x1b[2J", 3, "--label: "),
        ("80/sctp --to gateway", 3, "tcp or udp"),
        ("80 --to 192.168.1.300:80", 3, "must be a unicast IP address"),
        ("80 --to 224.0.0.1", 3, "must be a unicast IP address"),
        ("80 --to 203.0.113.1", 3, "is where clients connect"),
        ("80 --to localhost:8080", 3, "--to gateway:8080"),
        ("80-82 --to 192.168.1.2:90-91", 3, "as many ports as 80-82"),
        ("80-82 --to 192.168.1.2:65535", 3, "as many ports as 80-82"),
        ("1000-3000 --to 192.168.1.2:4000", 3, "at most 1024 ports"),
        ("80 --to 192.168.1.2 --ipv6", 3, "must agree"),
        ("80 --to gateway --udp-request 00", 3, "unless protocol is UDP"),
        ("80/udp --to gateway --udp-request xyz", 3, "hexadecimal"),
        ("80/udp --to gateway --http-path /", 3, "needs a TCP port"),
        ("80 --to gateway --group other", 3, "edge-gateway"),
        ("80 --to gateway --pool-address 192.0.2.5", 3, "does not overlap"),
        ("400-500 --to gateway", 6, "overlaps 443/tcp of expose-tcp-443"),
        ("80,400-500 --to gateway", 6, "overlaps 443/tcp"),
        ("80,443,70-90 --to gateway", 3, "70-90/tcp overlaps 80/tcp"),
        ("53/udp+udp --to gateway", 3, "each port once"),
        ("53/udp,80 --to gateway", 3, "protocol of the last port"),
        ("80,/tcp --to gateway", 3, "80,443/tcp"),
        (",".join(map(str, range(1, 66))) + " --to gateway", 3, "at most 64"),
        ("80,443 --to gateway:8080", 3, "one for each of 80,443"),
        ("80,1000-3000 --to gateway:80,4000", 3, "at most 1024 ports"),
        ("80,81 --to gateway --pool-address 10.79.0.9", 3, "needs its own"),
        ("443 --to gateway --pool-address 10.79.0.9", 6, "has 10.79.0.1"),
        ("80 --to gateway --pool-address 8.8.8.8", 3, "is public"),
        ("80 --to gateway --pool-address 2606:4700::1", 3, "is public"),
        ("80 --to 172.16.5.2 --pool-address 172.16.5.9", 3, "172.16.5.0/24, the network of the target"),
        ("80 --to gateway --pool-address 192.168.1.9", 3, "the network of 192.168.1.20 in expose-tcp-443"),
        ("80 --to gateway --pool-address 10.77.0.9", 3, "tunnel.ipv4"),
        ("https --to gateway", 2, "such as 443/tcp"),
        ("tcp 443 --to gateway", 2, "such as 443/tcp"),
        ("remove 400-500", 4, "expose-tcp-443"),
        ("remove web", 6, "edit it by hand"),
    ],
)
def test_refused_expose_changes_no_manifest(folder, words, code, message):
    expose(folder, WEB)
    before = files(folder)
    assert message in expose(folder, words, code)
    assert files(folder) == before


def test_expose_reports_the_target_that_it_replaces(folder):
    expose(folder, WEB)
    assert "443/tcp goes to gateway:443, no longer to 192.168.1.20:8443" in expose(folder, "443 --to gateway")


@pytest.mark.parametrize(
    ("ports", "target", "expected"),
    [
        ("80,443/tcp", "gateway", {"80/tcp": "gateway:80", "443/tcp": "gateway:443"}),
        ("80,90-91", "[fd00::2]:8080,9000", {"80/tcp": "[fd00::2]:8080", "90-91/tcp": "[fd00::2]:9000-9001"}),
        ("53/tcp+udp", "gateway:5353", {"53/tcp": "gateway:5353", "53/udp": "gateway:5353"}),
        ("80/tcp,53,54/udp", "gateway", {"80/tcp": "gateway:80", "53/udp": "gateway:53", "54/udp": "gateway:54"}),
    ],
)
def test_expose_adds_and_removes_several_ports_in_one_command(folder, ports, target, expected):
    before = files(folder)
    assert expose(folder, f"{ports} --to {target} --dry-run").count("\n---\n") == len(expected) - 1
    expose(folder, f"{ports} --to {target}")
    assert routes(folder) == expected
    expose(folder, f"remove {ports}")
    assert files(folder) == before


def test_expose_applies_http_path_only_to_tcp_and_udp_request_only_to_udp(folder):
    expose(folder, "443/tcp+udp --to gateway --http-path /up --udp-request 00")
    tcp, udp = read_folder(folder).pools[:2]
    assert (tcp.health_check.path, tcp.forwards[0].udp_request) == ("/up", "")
    assert (udp.health_check, udp.forwards[0].udp_request) == (None, "00")


def test_expose_rolls_back_all_manifests_when_one_write_fails(folder, monkeypatch):
    expose(folder, WEB)
    before, write = files(folder), atomic_file.write

    def disk_full(path, data, mode):
        if "8000" in path.name:
            raise OSError(28, "No space left on device", str(path))
        write(path, data, mode=mode)

    monkeypatch.setattr(atomic_file, "write", disk_full)
    assert "No space left" in expose(folder, "80,443,8000 --to gateway", 3)
    assert files(folder) == before


def test_expose_suggests_brackets_for_an_ipv6_target_that_seems_to_end_in_a_port(folder):
    assert "write [2001:db8::20]:443" in expose(folder, "443 --to 2001:db8::20:443")
    assert "note" not in expose(folder, "443 --to 2001:db8::443")


@pytest.fixture
def on_edge(monkeypatch):
    """Make this host an edge on which sshd listens, and return the list of its networks."""
    found = [HostNetwork("203.0.113.0/24", "eth0", "203.0.113.1")]
    monkeypatch.setattr(server, "edge_addresses", lambda _: {each.address for each in found if each.address})
    monkeypatch.setattr(server, "listeners", lambda _: [Listener("tcp", "0.0.0.0", 22)])
    monkeypatch.setattr(server.host_firewall, "list_ruleset", AsyncMock(return_value='{"nftables": []}'))
    monkeypatch.setattr(networks, "host_networks", lambda **_: found)
    return found


@pytest.mark.parametrize("address", ["", "--address 203.0.113.1"])
def test_expose_changes_no_manifest_if_one_port_is_in_use_on_the_server(folder, on_edge, address):
    before = files(folder)
    assert "port 22/tcp is in use" in expose(folder, f"80,22 --to gateway {address}", 6)
    assert files(folder) == before


@pytest.mark.parametrize(
    ("network", "target", "lan_address", "chosen"),
    [
        (None, "10.10.0.13", "10.10.0.11", "10.79.0.1"),
        (HostNetwork("10.79.0.0/24", "eth1", "10.79.0.2"), "gateway", "", "10.79.1.0"),
        (HostNetwork("10.0.0.0/8", "eth1", via="10.0.0.1"), "gateway", "", "172.25.79.1"),
        (None, "10.79.3.20", "", "10.179.0.1"),
        (None, "gateway", "10.79.0.11", "10.179.0.1"),
        (None, "fd79::20", "", "fd62:6770:79::1"),
    ],
)
def test_expose_chooses_a_pool_address_outside_the_sites_networks(
    folder, on_edge, network, target, lan_address, chosen
):
    on_edge += filter(None, [network])
    expose(folder, f"443 --to {target}", lan_address=lan_address)
    assert read_folder(folder).pools[0].port_mappings[0].to == chosen


def test_a_requested_pool_address_must_be_outside_the_sites_networks(folder, on_edge):
    on_edge += [HostNetwork("172.17.0.0/16", "docker0", "172.17.0.1"), HostNetwork("10.0.0.0/8", "eth1")]
    words = "443 --to gateway --pool-address"
    assert "172.17.0.0/16 on docker0" in expose(folder, f"{words} 172.17.9.9", 3)
    assert "the gateway gw-a" in expose(folder, f"{words} 10.1.1.9", 3, lan_address="10.1.1.11")
    expose(folder, f"{words} 10.1.2.9", lan_address="10.1.1.11")


def test_expose_rejects_a_session_address_as_target(folder):
    expose(folder, f"{WEB} {HIDDEN}")
    with (folder / "expose-tcp-443.yaml").open("a") as file:
        file.write("  sessionAddresses: [192.168.1.200]\n")
    assert "a session address of expose-tcp-443" in expose(folder, "80 --to 192.168.1.200", 3)


def test_concurrent_expose_commands_get_different_addresses(folder):
    command, env = typer.main.get_command(app), environment(folder)

    def run(port):
        command.main(["expose", str(port), "--to=gateway", "--wait=0"], obj=env, standalone_mode=False)

    run(80)
    with ThreadPoolExecutor() as threads:
        list(threads.map(run, range(81, 85)))
    assert len({pool.addresses for pool in read_folder(folder).pools if pool.forwards}) == 5


def test_two_manifests_cannot_map_the_same_port(folder):
    expose(folder, WEB)
    text = (folder / "expose-tcp-443.yaml").read_text()
    (folder / "second.yaml").write_text(text.replace("expose-tcp-443", "second").replace("10.79.0.1", "10.79.0.2"))
    (problem,) = read_folder(folder).problems
    assert "spec.portMappings[0].port: value '443': must be ports that do not overlap 443/tcp" in str(problem)


def test_expose_warns_of_an_http_check_that_is_probably_not_meant(folder):
    assert "port 80 is checked by HTTPS" in expose(folder, "80 --to gateway --https-path / --dry-run")
    assert "despite --check none" in expose(folder, "8080 --to gateway --check none --http-path /")


@pytest.mark.parametrize(("option", "checked"), [("--http-path", {80, 8000}), ("--https-path", {443, 8000})])
def test_http_check_of_several_ports_skips_the_port_of_the_other_scheme(folder, option, checked):
    expose(folder, f"80,443,8000 --to gateway {option} /")
    texts = {port: (folder / f"expose-tcp-{port}.yaml").read_text() for port in (80, 443, 8000)}
    assert {port for port, text in texts.items() if "healthCheck" in text} == checked


def test_the_spread_stays_until_it_is_changed_and_its_limits_are_noted(folder):
    assert "note" not in expose(folder, f"{WEB} {HIDDEN} --spread 2")
    assert "unchanged" in expose(folder, WEB)
    assert "the spread is 5, but the site has 2 gateways" in expose(folder, f"{WEB} --spread 5")
    assert "expose-tcp-443 has 5, expose-tcp-80 has 1" in expose(folder, f"80/tcp --to 192.168.1.20 {HIDDEN}")
    env = Environment(etc=folder.parent, run=folder.parent)
    assert "SPREAD" in CliRunner().invoke(app, ["expose", "list"], obj=env).output
    assert "spread is 1, no longer 5" in expose(folder, f"{WEB} --spread 1")
    assert "spread" not in files(folder)["expose-tcp-443.yaml"]
