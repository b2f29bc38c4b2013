"""Continues a site from this server's copy of etcd's data, when all other servers are lost.

etcd cannot force a learner to form a cluster, so the copy is restored as a new cluster with one member.
"""

from dataclasses import replace

from msgspec import structs

from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.etcd_service import ETC, etcd_service
from orchestrator.site import systemd
from orchestrator.site.backup.restore import EPOCHS_SKIPPED
from orchestrator.site.environment import SetupEnv
from orchestrator.site.etcd import restore
from orchestrator.site.etcd.data_dir import is_prepared, previous_dir, restored_dir
from orchestrator.site.etcd.env_file import read_settings
from orchestrator.site.etcd.settings import ENV_FILE, PEER_PORT, url
from orchestrator.site.join.access import KEYS
from orchestrator.site.server import Server
from orchestrator.site.servers import local
from orchestrator.site.servers.roster import Entry, Roster
from orchestrator.site.servers.survey import Leader
from orchestrator.site.setup.host import utc_now
from orchestrator.store.identity.generation import continued_after
from orchestrator.store.identity.recovery import read_state
from orchestrator.store.known_members import member_name
from orchestrator.store.port import Put
from orchestrator.store.schema.records import encode


async def rebuild_member(server: Server, generation: str) -> None:
    """Replace this server's member with the only member of a new cluster, which has the same keys and users."""
    data_dir = (service := etcd_service()).data_dir
    source, target = next(filter(is_prepared, (data_dir, previous_dir(data_dir))), None), restored_dir(data_dir)
    if source is None:
        raise BgplbError(ExitCode.REFUSED, "this server has no copy of etcd's data; use 'bgplb restore --force FILE'")
    await restore.choose_tool(service)
    settings = read_settings(ETC / ENV_FILE) | {
        "ETCD_NAME": member_name(server.name),
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": url(server.endpoint, PEER_PORT),
        "ETCD_INITIAL_CLUSTER_TOKEN": generation,
    }
    await systemd.systemctl("stop", "etcd")
    try:
        await restore.restore(source, target, service, settings)
    except BaseException:
        await systemd.systemctl("start", "--no-block", "etcd")  # the other servers may yet return
        raise
    local.set_data_aside()
    target.rename(data_dir)
    await systemd.systemctl("start", "etcd")


async def adopt_cluster(
    env: SetupEnv, server: Server, leader: Leader, generation: str, *, keep_others: bool = False
) -> None:
    """Give the new cluster an identity that the daemons accept, and that makes them reject the old cluster.

    The copy may lack the last changes, so epochs are skipped as after a restore. With `keep_others`, the other
    servers stay in the site, and get new members.
    """
    store, revoked = leader.store, leader.roster.revoked
    own = Entry(server.name, server.address, server.endpoint, voter=True, revocations=len(revoked))
    servers = [own]
    if keep_others:
        servers = [structs.replace(each, voter=each.name == server.name) for each in leader.roster.servers]
    puts = [leader.stored.put(Roster(servers, revoked, leader.cluster_id))]
    if (state := await read_state(store, KEYS)).meta is not None:
        meta = state.next_meta(generation, f"{utc_now(env):%Y-%m-%dT%H:%M:%SZ}")
        meta = replace(meta, restored_ms=max(env.wall_ms(), meta.restored_ms + 1))
        meta = continued_after(meta, (await store.status()).revision, env.wall_ms())
        puts += [Put(KEYS.meta, encode(meta)), Put(KEYS.epoch_counter, encode(state.highest_epoch() + EPOCHS_SKIPPED))]
    await store.txn((), puts)
