"""Lets an agent use etcd members that were added after it was configured (`etcd.discover`)."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from dataplane.host import atomic_file
from fsm.ports import Clock
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.idle import IDLE_REREAD_S, Pace
from orchestrator.store.port import Store, StoreError

FILE = "etcd-members"
"""The file in the state directory with the members' client URLs, one per line."""
INTERVAL_S = 30.0
VOTERS_TIMEOUT_S = 1.5


async def voter_names(store: Store) -> list[str]:
    """Return the names of etcd's voting members, or none if it does not answer in time."""
    if isinstance(store, EtcdStore):
        with suppress(StoreError, TimeoutError):
            members = await asyncio.wait_for(store.cluster.members(), VOTERS_TIMEOUT_S)
            return sorted(member.name for member in members if not member.learner)
    return []


async def follow_members(
    store: EtcdStore, state_dir: Path, clock: Clock, log: Callable[..., object], pace: Pace | None = None
) -> None:
    """Add each voting member to the store's endpoints, until cancelled.

    The list is saved, so that an agent can start while its configured members are down.
    """

    def use(urls: Iterable[str]) -> None:
        for url in urls:
            with suppress(ValueError):  # malformed, or http where https is configured
                store.add_endpoint(url)

    path, saved = state_dir / FILE, list[str]()
    with suppress(OSError, ValueError):
        saved = atomic_file.read(path).decode().split()
    use(saved)
    while True:
        try:
            voters = [member for member in await store.cluster.members() if not member.learner]
            # A sole member is the configured one. Behind NAT, its advertised URL may not work from its own host.
            urls = sorted(url for member in voters for url in member.client_urls) if len(voters) > 1 else []
            if urls != saved:
                use(urls)
                atomic_file.write(path, "".join(f"{url}\n" for url in urls).encode())
                saved = urls
                log("etcd members changed", endpoints=urls)
        except StoreError:
            pass  # the agent's session reports an unreachable etcd
        except OSError as error:
            log("etcd members not saved", reason=str(error))
        await clock.sleep(INTERVAL_S)
        if pace is not None:  # the orchestrator of a new member wakes the site
            await pace.rest(IDLE_REREAD_S)
