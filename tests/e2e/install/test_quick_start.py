"""The README's five commands, from the packages. The tests share one site and run in order; `-s` shows a transcript."""

import time
from collections.abc import Iterator

import pytest

from orchestrator.api import ExitCode
from tests.support.sites.home_site import CLIENT, GATEWAYS, PUBLIC, SERVER
from tests.support.sites.quick_start import AS_WRITTEN, COMMANDS, QuickStart, join_command

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab]

FOOTPRINT = """find /etc /var/lib /run -path '*bgplb*' | sort; cat /etc/passwd /etc/ufw/user.rules
systemctl list-units --all --quiet 'bgplb*'; ip -brief link; ip rule; nft list tables"""
SETTINGS = """cat /etc/ufw/user.rules
find /etc/bgplb -name '*.yaml' -o -name '*.key' -o -name ca.pem | sort | xargs sha256sum
systemctl show -p MainPID bgplb-etcd bgplb-orchestrator bgplb-bird bgplb-edge-agent bgplb-node-agent"""
BLOCK = "table ip block { chain c { type filter hook prerouting priority raw; iifname eth0 tcp dport 443 drop; }; }"


@pytest.fixture(scope="module")
def server_only(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[QuickStart, float]]:
    """The site after the first command, and the seconds that it took."""
    with QuickStart(tmp_path_factory.mktemp("quick-start")) as site:
        site.listen(site[SERVER], 22)
        began = time.monotonic()
        site.install_packages()
        print(f"installing the packages took {time.monotonic() - began:.0f} s")
        began = time.monotonic()
        site.play(COMMANDS[:1])
        yield site, time.monotonic() - began


@pytest.fixture(scope="module")
def site(server_only: tuple[QuickStart, float]) -> QuickStart:
    site, init_s = server_only
    assert not site.served()
    began = time.monotonic()
    report = site.play(AS_WRITTEN[1:])
    print(f"the five commands took {init_s + time.monotonic() - began:.0f} s")
    assert "PASSED" in report
    assert f"{PUBLIC} port 443, arriving on eth0" in report
    return site


def corrupt(command: str, part: int) -> str:
    """Change one part of the token ID.SECRET.CAHASH that ends the command."""
    start, token = command.rsplit(" ", 1)
    parts = token.split(".")
    parts[part] = ("b" if parts[part][0] == "a" else "a") + parts[part][1:]
    return f"{start} {'.'.join(parts)}"


def test_a_failed_join_gives_one_error_and_leaves_nothing(server_only: tuple[QuickStart, float]) -> None:
    site, _ = server_only
    expired = join_command(site.enter(SERVER, "bgplb token create --ttl 1s"))
    time.sleep(1)
    revoked = join_command(site.enter(SERVER, "bgplb token create"))
    site.enter(SERVER, f"bgplb token revoke {revoked.split()[-1].partition('.')[0]}")
    before = site["gw-a"].type(FOOTPRINT)
    for command, code, word in (
        (corrupt(site.join, 1), ExitCode.REFUSED, "token"),
        (corrupt(site.join, 2), ExitCode.REFUSED, "CA"),
        (revoked, ExitCode.REFUSED, "revoked"),
        (expired, ExitCode.REFUSED, "expired"),
        (site.join.replace(PUBLIC, CLIENT), ExitCode.UNREACHABLE, CLIENT),
    ):
        (error,) = site.enter("gw-a", f"{command} --open-firewall", code).splitlines()
        assert word in error
        assert site["gw-a"].type(FOOTPRINT) == before


@pytest.mark.smoke
def test_quick_start_commands_serve_an_outside_client(site: QuickStart) -> None:
    assert len(COMMANDS) == 5
    assert site.fetch() == ["service", CLIENT]
    site.wait_healthy()
    site.enter(SERVER, "bgplb doctor --all")


def test_repeating_the_quick_start_commands_changes_nothing(site: QuickStart) -> None:
    before = [host.type(SETTINGS) for host in site.hosts.values()]
    site.play(COMMANDS[:-1])
    assert [host.type(SETTINGS) for host in site.hosts.values()] == before
    assert site.served()


def test_quick_start_server_keeps_its_ssh_port_and_firewalls_unexposed_ports(site: QuickStart) -> None:
    assert "in use" in site.enter(SERVER, "bgplb expose 22/tcp --to 192.168.1.20:443", ExitCode.REFUSED)
    assert site.fetch(22) == [SERVER, CLIENT]
    site.listen(site[SERVER], 5432)
    assert site.fetch(5432) == [], "ufw must still protect the server"


@pytest.mark.chaos
def test_verify_does_not_pass_while_the_server_drops_clients(site: QuickStart) -> None:
    site[SERVER].run("nft", BLOCK)
    try:
        assert not site.served()
        refusal = site.enter(SERVER, "bgplb verify failover", ExitCode.REFUSED)
        assert "cannot connect" in refusal or "table ip block" in refusal  # the agent may have found the rule first
    finally:
        site[SERVER].run("nft", "delete table ip block")
    assert "bgplbv" not in site[SERVER].run("ip", "link")
    site.wait_healthy()


def test_quick_start_server_serves_clients_again_after_its_own_power_cut(site: QuickStart) -> None:
    site.power_off(SERVER)
    site.power_on(SERVER)
    print(f"served {site.wait(site.served, 'service after the reboot', 120):.1f} s after the server's boot")
    site.wait_healthy()
    assert "Status: active" in site[SERVER].run("ufw", "status")


@pytest.mark.smoke
def test_the_standby_serves_after_a_power_cut_of_the_owner(site: QuickStart) -> None:
    owner = site.owner()
    site.power_off(owner)
    site.wait(site.served, "service from the standby")
    site.wait(lambda: site.owner() not in (owner, None), "the new owner in the status")
    site.power_on(owner)
    site.wait_healthy()


def test_a_removed_gateway_hands_over_and_loses_its_access(site: QuickStart) -> None:
    removed = site.owner()
    (kept,) = set(GATEWAYS) - {removed}
    site.enter(SERVER, f"bgplb gateway remove {removed}")
    site.wait(lambda: f"bgplb:{removed}" not in site[SERVER].run("ip", "link"), "the removal of its tunnel")
    assert site.fetch() == ["service", CLIENT]
    assert [gateway["name"] for gateway in site.status()["gateways"]] == [kept]
    site.enter(removed, "bgplb renew --force", ExitCode.REFUSED)
    assert "this host was removed" in site.enter(removed, "bgplb doctor", ExitCode.CHECK_FAILED)
    site.enter(removed, "bgplb reset --yes")
    assert "bgplb" not in site[removed].type("ufw status; ip link; nft list tables")
    assert "22/tcp" in site[removed].run("ufw", "status")
