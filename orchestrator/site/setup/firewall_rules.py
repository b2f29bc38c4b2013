"""Reports the firewall rules that this host lacks, or adds them."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from dataplane.errors import DataplaneError
from dataplane.firewall import firewalld, host_firewall
from dataplane.firewall.advice import typed_command
from dataplane.firewall.evaluation import Firewall
from dataplane.firewall.host_rules import Rule, missing_rules, unmarked
from dataplane.firewall.openings import Flow, Opening
from dataplane.host.networks import default_devices, host_networks
from dataplane.sync.control import PORT as SYNC_PORT
from orchestrator.monitor.path.filters import closed_ports
from orchestrator.monitor.path.layout import Port
from orchestrator.site import firewall_service, systemd
from orchestrator.site.environment import SetupEnv
from orchestrator.site.server import read_server

_NOT_PERSISTENT = "A reboot clears nft and iptables rules, so also add them to your firewall's configuration."


def sync_openings(lan_address: str) -> list[Opening]:
    """Return the port of conntrack sync, for the LAN in which this gateway has that address.

    Nothing listens there until a pool has a session address. `bgplb expose` runs on the server, and could not open it.
    """
    lans = (each.prefix for each in host_networks(routes=False) if each.address == lan_address)
    return [Opening("tcp", SYNC_PORT, version=6 if ":" in lan else 4, lan=lan) for lan in lans]


async def check_firewall(
    env: SetupEnv, needed: Sequence[Opening | Flow], *, add: bool, later: Sequence[Opening] = (), tunnels: bool = True
) -> bool:
    """Report the firewall rules that this host lacks or, with `add`, add them. Returns False if any remain missing.

    Ports that are only needed `later` are added and reported with the others, but do not count as missing.
    A host with `tunnels` must also forward to and from them.
    """
    report_legacy_firewall(env, [*needed, *later], tunnels=tunnels)
    openings = with_devices(env.etc, [*needed, *later])
    if add:
        await _add_rules(env, openings, tunnels)
        return True
    ruleset = await host_firewall.list_ruleset()
    if not missing_rules(ruleset, openings[: len(needed)], forwarding=tunnels):
        return True
    rules = missing_rules(ruleset, openings, forwarding=tunnels)
    head = "\nThis host's firewall blocks bgplb. Run these commands, or repeat this one with --open-firewall:"
    env.report("\n    ".join([head, *dict.fromkeys(typed_command(unmarked(rule)) for rule in rules)]))
    if not all(rule.persistent for rule in rules):
        env.report(_NOT_PERSISTENT)
    return False


def with_devices[Traffic: Opening | Flow](etc: Path, openings: Sequence[Traffic]) -> list[Traffic]:
    """Add the interfaces on which each opening's packets arrive: its LAN's, or the uplinks and the server's own."""
    networks, server = host_networks(routes=False), read_server(etc)
    uplinks = {*default_devices(), *(each.device for each in networks if server and each.address == server.address)}

    def devices(lan: str) -> tuple[str, ...]:
        return tuple(sorted({each.device for each in networks if each.prefix == lan} or uplinks))

    return [replace(each, arrives_on=devices(each.lan)) if isinstance(each, Opening) else each for each in openings]


def commands_to_open(address: str, port: int) -> list[str]:
    """Return the commands that open a TCP port on the interface with this address, if it is known to be closed."""
    try:
        rules = Firewall(asyncio.run(host_firewall.list_ruleset()))
        device = next((each.device for each in host_networks(routes=False) if each.address == address), "")
    except DataplaneError:
        return []
    wanted = Port("", "tcp", port, device, address if device else "", 6 if ":" in address else 4)
    return [fault.fix for fault in closed_ports(rules, [wanted])]


def report_legacy_firewall(env: SetupEnv, openings: Sequence[Opening | Flow], *, tunnels: bool = True) -> None:
    if commands := host_firewall.legacy_commands(openings, forwarding=tunnels):
        head = "bgplb cannot check or open iptables-legacy. If it drops packets, as under Docker, run on the host:"
        env.report("\n    ".join([head, *commands]))
        env.report(_NOT_PERSISTENT)


async def _add_rules(env: SetupEnv, openings: Sequence[Opening | Flow], tunnels: bool) -> None:
    async def add(etc: Path) -> list[Rule]:
        added = [*await host_firewall.reopen(etc), *await host_firewall.move_behind_ufw_rules(etc)]
        ruleset = await host_firewall.list_ruleset()
        rules = missing_rules(ruleset, openings, forwarding=tunnels, ufw_folder=host_firewall.UFW, thorough=True)
        if rules := await firewalld.lasting(rules, ruleset, openings):
            await host_firewall.add(etc, rules)
        return added + rules

    if rules := await firewall_service.while_paused(env.etc, add):
        lines = (f"{rule}  # also in {rule.file}" if rule.file else typed_command(rule) for rule in rules)
        env.report("\n    ".join(["firewall rules added:", *lines]))
    if host_firewall.has_volatile_rules(env.etc):
        restored = f"{systemd.FIREWALL_SERVICE} restores the added rules after a boot or a reload of the firewall"
        env.report(restored if systemd.is_running() else _NOT_PERSISTENT)
