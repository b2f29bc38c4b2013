"""Checks of etcd's health as seen from this host."""

from collections.abc import Callable

from fsm.ports import Clock
from orchestrator.config.sections import DaemonConfig, Etcd
from orchestrator.doctor.finding import Finding, fail, ok, warn
from orchestrator.store.etcd_faults import tls_fault
from orchestrator.store.identity.generation import require_format
from orchestrator.store.known_members import KnownMembers
from orchestrator.store.port import Store, StoreError, Unavailable
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import UnsupportedFormat

SLOW_READ_MS = 100
"""Read latency that triggers a warning. At a few hundred ms, renewals of a 3 s lease start to be late."""


def with_discovered_members[Config](config: Config) -> Config:
    """Return a configuration with the endpoints that its agent uses now."""
    if not isinstance(config, DaemonConfig) or not config.etcd.discover:
        return config
    endpoints = KnownMembers.read(config.state_dir).endpoints(config.etcd.endpoints)
    return config.model_copy(update={"etcd": config.etcd.model_copy(update={"endpoints": endpoints})})


async def check_etcd(
    etcd: Etcd, open_store: Callable[[Etcd, Clock], Store], clock: Clock, now_ms: int
) -> list[Finding]:
    """Check etcd's quorum, members and read latency, and that a leader has initialised the store."""
    store, keys = open_store(etcd, clock), Keys(etcd.prefix)
    try:
        await store.get(keys.meta)  # connects, which takes several round trips
        began_s = clock.now()
        found = await store.get(keys.meta)
        took_ms = round((clock.now() - began_s) * 1000)
        unreachable = await store.silent_members()
        if found is not None:
            require_format(found.value, found.key)
    except UnsupportedFormat as error:
        return [fail("etcd", str(error), "install the version that last led this site, or a newer one")]
    except Unavailable as error:
        reason = await tls_fault(etcd, now_ms) or str(error)
        return [fail("etcd", reason, "start a majority of its members; pools stay where they are meanwhile")]
    except StoreError as error:
        return [fail("etcd", str(error), "create its user: bgplb site apply, or bgplb etcd bootstrap-auth")]
    finally:
        await store.close()
    count = len(etcd.endpoints)
    if unreachable:
        text = f"{', '.join(unreachable)} does not answer, {count - len(unreachable)} of {count} do"
        findings = [warn("etcd", text, "repair it: the next failure may stop etcd")]
    elif took_ms > SLOW_READ_MS:
        findings = [warn("etcd", f"a read took {took_ms} ms", "check its disks and the network")]
    else:
        findings = [ok("etcd", f"{count} of {count} members answer, a read took {took_ms} ms")]
    if found is None:
        text = f"no orchestrator has initialised {etcd.prefix}"
        findings.append(warn("etcd", text, "start an orchestrator, or correct etcd.prefix, the same for all daemons"))
    return findings
