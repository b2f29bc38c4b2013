"""The steps of `bgplb expose remove`: it deletes, waits and reports."""

import re
import sys

from fsm.records import PoolSpec
from fsm.records.forwarding import to_each_target
from fsm.text import name_list
from orchestrator.cli.expose import host_step
from orchestrator.cli.expose.options import user_input
from orchestrator.client.interrupts import noting_interrupt
from orchestrator.expose import removal
from orchestrator.expose.folder import locate
from orchestrator.expose.progress import SAVED, poll_status
from orchestrator.expose.site import Target
from orchestrator.manifests import exposures
from orchestrator.manifests.exposures import Ports
from orchestrator.site.environment import SetupEnv


def close_ports(
    env: SetupEnv, target: Target, ports: str, address: str | None, wait: int, *, ipv6: bool
) -> list[PoolSpec]:
    """Return the pools, or the parts of them, that were removed. Raises BgplbError."""
    path = locate(env, target.manifests)
    with user_input():
        is_name = re.fullmatch(r"(?=.*[a-z])[-a-z0-9]+", ports) is not None
        try:
            ranges = [] if is_name else exposures.parse_port_list(ports)
        except ValueError:
            if not removal.labelled_pool(path, ports):
                raise
            is_name, ranges = True, []
        public = exposures.parse_address("--address", address)
        versions = [exposures.ip_version([public], ipv6=ipv6)] if public or ipv6 else [4, 6]
    selector = removal.Selector(ports if is_name else None, ranges, target.group, public, versions)
    done = removal.remove(env, target.config, path, selector, waits=bool(wait))
    if wait:
        with noting_interrupt(SAVED):
            dead = removal.await_removal(done, poll_status(env, target.config, wait), wait)
        if dead:
            print(f"note: {name_list(dead)} is down, and closes the ports after its return", file=sys.stderr)
        print(f"{ports} is {'no longer' if done.deleted else 'not'} exposed")
    else:
        print(f"no manifest exposes {ports}; not checked whether the edge has closed it")
    closed = [Ports(x.protocol, x.port, x.end_port) for pool in done.deleted for x in pool.port_mappings]
    if others := removal.open_on_same_ports([*ranges, *closed], done.remaining):
        print(f"note: still exposed: {name_list(map(str, others))}", file=sys.stderr)
    for forward in (each for pool in done.deleted for each in to_each_target(pool.forwards) if not each.to):
        print(f"If you opened {forward.target}/{forward.protocol} in the gateways' firewalls, you can close it again.")
    host_step.print_undo_hints(done.deleted, done.remaining)
    return done.deleted
