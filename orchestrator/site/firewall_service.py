"""bgplb-firewall.service, which restores the added nftables and iptables rules, and its installation."""

from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path

from dataplane.errors import DataplaneError
from dataplane.firewall import host_firewall
from dataplane.nft.path_table import Handshakes
from fsm.ports import Clock
from orchestrator.tasks.main_loops import main_loop
from orchestrator.tasks.periodic import Periodic

POLL_S, RETRY_S = 0.25, 5.0


@main_loop()
async def watch(etc: Path, clock: Clock, log: Callable[[str], None], namespace: str | None = None) -> None:
    """Restore the added rules now and after each change of the rule set, whoever makes it. Runs until cancelled."""
    checked, last_error = b"", ""
    with closing(Handshakes(namespace)) as nft:
        async for _ in Periodic(clock, POLL_S):
            try:
                if (generation := nft.generation()) != checked:
                    for rule in await host_firewall.restore(etc, namespace):
                        log(f"restored: {rule}")
                    checked, last_error = generation, ""
            except (DataplaneError, OSError) as error:
                if str(error) != last_error:
                    log(f"cannot restore the rules: {(last_error := str(error))}")
                await clock.sleep(RETRY_S)


async def while_paused[T](etc: Path, change: Callable[[Path], Awaitable[T]]) -> T:
    """Stop the service while `change(etc)` changes rules. Afterwards it runs if, and only if, a rule needs it.

    Raises DataplaneError and OSError.
    """
    from orchestrator.site import systemd  # not needed by `watch`, which stays in memory

    unit = systemd.FIREWALL_SERVICE
    if systemd.is_running() and host_firewall.has_volatile_rules(etc) and await systemd.loaded_units([unit]):
        await systemd.systemctl("disable", "--quiet", "--now", unit)
    try:
        return await change(etc)
    finally:
        if systemd.is_running() and host_firewall.has_volatile_rules(etc):
            await systemd.install_units(await systemd.missing_units([unit]))
            await systemd.systemctl("enable", "--quiet", "--now", unit)
