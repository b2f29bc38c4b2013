"""Detects that another host runs an agent under this agent's name, as after cloning a disk, and waits for it to end.

A copy has the same instance id and keys. But this process holds the lock on its state directory, so a registration
whose lease is still being renewed belongs to another host.
"""

import math
from collections.abc import Callable
from contextlib import suppress

from fsm.ports import Clock
from fsm.records.reports import DuplicateReport
from orchestrator.store.port import LeaseLost, Store, StoreError
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode

POLL_S, WAITING_POLL_S = 0.25, 2.0
RENEWALS_TO_CONFIRM = 2
"""Extensions of a lease that prove a live holder. etcd itself grants one after each of its elections."""
FREE_FOR_S = 30.0
"""How long the name must be free before a duplicate takes it, so that the other host can restart its agent."""
REPORT_TTL_S = 10


def report_key(keys: Keys, role: str, name: str) -> str:
    """Key of a `DuplicateReport`. Like those of telemetry, no leader of any version reacts to it."""
    return f"{keys.observed_prefix(role, name)}duplicate"


async def is_renewed(store: Store, key: str, clock: Clock, required: int = RENEWALS_TO_CONFIRM) -> bool:
    """Watch the lease of `key` until it has ended (False) or somebody renews it (True). Raises StoreError."""
    kv = await store.get(key)
    if kv is None or kv.lease == 0:
        return False
    expiry_s, renewals = math.inf, 0
    with suppress(LeaseLost):
        while renewals < required:
            queried_s = clock.now()
            remaining_s = await store.time_to_live(kv.lease)  # rounded down
            if queried_s + remaining_s > expiry_s and remaining_s:
                expiry_s, renewals = math.inf, renewals + 1
            expiry_s = min(expiry_s, clock.now() + remaining_s + 1)
            await clock.sleep(POLL_S)
    return renewals == required


async def wait_until_free(
    store: Store, keys: Keys, clock: Clock, role: str, name: str, describe: Callable[[], DuplicateReport]
) -> None:
    """Report this host as a duplicate until etcd has had no registration of that name for FREE_FOR_S."""
    lease, taken_s = 0, clock.now()
    while clock.now() - taken_s < FREE_FOR_S:
        try:
            if await store.get(keys.agent(role, name)) is not None:
                taken_s = clock.now()
            if lease:
                await store.keepalive(lease)
            else:
                granted = (await store.grant(REPORT_TTL_S)).lease_id
                await store.put(report_key(keys, role, name), encode(describe()), granted)
                lease = granted
        except LeaseLost:
            lease = 0
        except StoreError:
            taken_s = clock.now()  # the other host may be cut off from etcd as well, and still serving
        await clock.sleep(WAITING_POLL_S)
    with suppress(StoreError):
        await store.revoke(lease)
