"""Waits for a site's etcd members, adds new ones, and keeps a restart from costing the quorum.

A new member starts as a learner, so a failure cannot cost the quorum.
"""

import asyncio
from collections.abc import Collection, Sequence
from functools import partial
from itertools import cycle, islice
from operator import not_

from fsm.ports import Clock
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.etcd_service import etcd_journal, etcd_service
from orchestrator.config.sections import Etcd
from orchestrator.site import systemd
from orchestrator.site.description import ControlHost
from orchestrator.site.environment import SetupEnv
from orchestrator.site.etcd import versions
from orchestrator.site.etcd.data_dir import is_prepared
from orchestrator.site.etcd.settings import CLIENT_PORT, PEER_PORT, endpoints_from, url
from orchestrator.site.host_bundle import HostBundle
from orchestrator.site.local_network import accepts_connections
from orchestrator.site.waiting import wait_until
from orchestrator.store.connect import read_credentials
from orchestrator.store.etcd.cluster import ClusterMember, is_healthy, open_cluster
from orchestrator.store.etcd.login import Credentials, Tls
from orchestrator.store.known_members import member_name
from orchestrator.store.port import StoreError

CONNECT_TIMEOUT_S, START_TIMEOUT_S, LISTEN_TIMEOUT_S = 1.0, 90.0, 15.0


async def probe_port(orchestrators: Collection[ControlHost], port: int) -> dict[str, bool]:
    """Map each orchestrator's name to whether it accepts TCP connections on `port`."""

    async def reachable(host: ControlHost) -> tuple[str, bool]:
        attempts = (accepts_connections(address, port, CONNECT_TIMEOUT_S) for address in {host.address, host.public})
        return host.name, any(await asyncio.gather(*attempts))

    return dict(await asyncio.gather(*map(reachable, orchestrators)))


async def update_cluster(env: SetupEnv, root: Etcd, orchestrators: Sequence[ControlHost]) -> str:
    """Add the new orchestrators to the running etcd cluster. Returns the operator's next step, if any.

    `root` is etcd's root login, with one endpoint per orchestrator. No host is added until all new hosts are ready,
    because a two-member cluster fails more often than a single member.
    """
    login = read_credentials(root)
    if not (members := await _member_list(env, root.endpoints, login)):
        raise BgplbError(ExitCode.UNREACHABLE, f"etcd does not list its members ({', '.join(root.endpoints)})")
    is_sole = len(orchestrators) == 1 and find_member(orchestrators[0], members)  # no other can change its address
    if is_sole and await update_peer_url(orchestrators[0], env.clock, root.endpoints[0], login):
        env.note_change("etcd members")
    new = non_voters(orchestrators, members)
    unlisted = await probe_port([host for host in new if find_member(host, members) is None], CLIENT_PORT)
    if absent := ", ".join(name for name, ready in unlisted.items() if not ready):
        hosts = ", ".join(host.name for host in orchestrators if host not in new)
        return (
            f"to add {absent} to etcd, open TCP {CLIENT_PORT} and {PEER_PORT} between the orchestrators, run "
            f"'bgplb site join FILE' on {hosts} and then on {absent}, and run this again"
        )
    for index, host in enumerate(new):
        voters = [url for url, member in zip(root.endpoints, orchestrators, strict=True) if member not in new[index:]]
        env.report(f"etcd: adding {host.name}")
        try:
            await add_member(host, voters, env.clock, login)
        except TimeoutError as error:
            fix = f"check 'journalctl -u bgplb-etcd -u etcd' and TCP {PEER_PORT} there, and run this again"
            raise BgplbError(ExitCode.TIMED_OUT, f"{host.name} has not joined etcd: {error}; {fix}") from error
    if new:
        env.note_change("etcd members")
        env.report(f"etcd: {len(orchestrators)} voting members")
    return ""


async def _member_list(env: Environment, endpoints: Sequence[str], login: Credentials) -> list[ClusterMember]:
    """Return etcd's member list from the first endpoint that has a leader; empty if none has."""

    async def query(endpoint: str) -> list[ClusterMember]:
        try:
            async with open_cluster([endpoint], env.clock, login) as cluster:
                return await cluster.members()
        except StoreError:
            return []

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(query(each)) for each in endpoints]
        for result in asyncio.as_completed(tasks):
            if members := await result:
                for task in tasks:
                    task.cancel()
                return members
    return []


def _client(bundle: HostBundle) -> tuple[dict[str, str], Credentials]:
    """Return the etcd endpoints by host name, and the TLS credentials, for the orchestrator host `bundle`."""
    tls = Tls(bundle.ca.encode(), bundle.login.cert.encode(), bundle.login.key.encode())
    return endpoints_from(bundle.name, bundle.orchestrators), Credentials(tls)


async def _listens_here(bundle: HostBundle, port: int) -> bool:
    own = [each for each in bundle.orchestrators if each.name == bundle.name]
    return (await probe_port(own, port))[bundle.name]


async def check_restart(env: Environment, bundle: HostBundle) -> None:
    """Raise BgplbError if restarting this host's etcd member would lose the quorum because other members are down."""
    endpoints, login = _client(bundle)
    if len(endpoints) == 1 or not await _listens_here(bundle, CLIENT_PORT):
        return
    members = await _member_list(env, [endpoints[bundle.name]], login)
    new = non_voters(bundle.orchestrators, members)
    others = [member.name for member in bundle.orchestrators if member not in new and member.name != bundle.name]
    down = [name for name in others if not await is_healthy(endpoints[name], env.clock, login)]
    if down and len(others) - len(down) <= sum(not member.learner for member in members) // 2:
        text = f"etcd must restart here, and would lose its quorum: the member on {', '.join(down)} is down"
        raise BgplbError(ExitCode.REFUSED, f"{text}; nothing was changed. Repair that member and run this again")


async def check_version(env: Environment, bundle: HostBundle) -> None:
    """Raise BgplbError if this host is to be added to a cluster that would refuse its version of etcd."""
    if bundle.etcd is None or not bundle.etcd.added or is_prepared((service := etcd_service()).data_dir):
        return
    endpoints, login = _client(bundle)
    members = await versions.running(endpoints.values(), env.clock, login.tls)
    if members and (problem := versions.mismatch(await versions.installed(service.name), members)):
        raise BgplbError(ExitCode.REFUSED, f"{problem}. Nothing was changed")


async def await_member(env: Environment, bundle: HostBundle) -> str:
    """Wait until this host's etcd member serves clients, and return "". Raises BgplbError on timeout.

    If other hosts must be set up first, return instructions for the operator instead.
    """
    endpoints, login = _client(bundle)

    async def started() -> bool:
        # While a restart is queued, the old process still answers.
        return not await systemd.show("etcd", "Job") and await is_healthy(endpoints[bundle.name], env.clock, login)

    if not is_prepared(etcd_service().data_dir) and (step := await _first_start_step(env, bundle)):
        return step
    if await wait_until(env.clock, started, bool, START_TIMEOUT_S, RETRY_S):
        return ""
    if step := await _quorum_step(bundle):
        return step
    text = f"etcd does not serve after {START_TIMEOUT_S:.0f} s: see '{etcd_journal()}' and 'bgplb doctor'"
    raise BgplbError(ExitCode.TIMED_OUT, text)


async def _first_start_step(env: Environment, bundle: HostBundle) -> str:
    """Return what the operator must run on other hosts before this host's new etcd member can start, or ""."""
    endpoints, login = _client(bundle)
    local = [host for host in bundle.orchestrators if host.name == bundle.name]
    others = await probe_port([host for host in bundle.orchestrators if host not in local], CLIENT_PORT)
    members = await _member_list(env, [endpoints[name] for name, up in others.items() if up], login)
    if bool(non_voters(local, members)) if members else bundle.etcd is not None and bundle.etcd.added:
        step = "'bgplb site join' on the other orchestrators, then 'bgplb site apply' to add them to etcd"
        port = CLIENT_PORT
    else:
        step, port = await _quorum_step(bundle), PEER_PORT
    if step:  # it looks for this port
        await wait_until(env.clock, partial(_listens_here, bundle, port), bool, LISTEN_TIMEOUT_S, RETRY_S)
    return step


async def _quorum_step(bundle: HostBundle) -> str:
    """Return the operator's next step if too few etcd members have joined for a quorum, else an empty string."""
    joined = {**await probe_port(bundle.orchestrators, PEER_PORT), bundle.name: True}  # the local member is starting
    quorum = len(joined) // 2 + 1
    if sum(joined.values()) >= quorum:
        return ""
    others = " or ".join(name for name, has_joined in joined.items() if not has_joined)
    return f"'bgplb site join' on {others}: etcd needs {quorum} of {len(joined)} members"


ADD_TIMEOUT_S, RETRY_S = 90.0, 0.25


def find_member(host: ControlHost, members: Sequence[ClusterMember]) -> ClusterMember | None:
    """Return an orchestrator host's entry in etcd's member list, if it has one."""
    name, peer_url = member_name(host.name), url(host.public, PEER_PORT)
    return next((member for member in members if member.name == name or peer_url in member.peer_urls), None)


def non_voters(hosts: Sequence[ControlHost], members: Sequence[ClusterMember]) -> list[ControlHost]:
    """Return the hosts that are not voting members. A learner comes first, because etcd allows only one."""
    learners = [host for host in hosts if (entry := find_member(host, members)) and entry.learner]
    return learners + [host for host in hosts if find_member(host, members) is None]


async def update_peer_url(host: ControlHost, clock: Clock, endpoint: str, root: Credentials) -> bool:
    """Record a sole member's address, at which added members look for it; True if it is new. Raises StoreError."""
    async with open_cluster([endpoint], clock, root) as cluster:
        members, peer_url = await cluster.members(), url(host.public, PEER_PORT)
        if has_moved := len(members) == 1 and members[0].peer_urls != (peer_url,):
            await cluster.set_peer_url(members[0], peer_url)
    return has_moved


async def add_member(host: ControlHost, endpoints: Sequence[str], clock: Clock, root: Credentials) -> None:
    """Make `host` a voting member of the cluster whose voters are at `endpoints`.

    It resumes an interrupted attempt. Raises TimeoutError with the last obstacle.
    """
    # Ask the members in turn: a follower forwards a promotion to the leader without the client's identity.
    members = islice(cycle(endpoints), 1, None)

    async def attempt() -> str:
        try:
            return await _step(host, next(members), clock, root)
        except StoreError as error:  # etcd also refuses changes for 5 s after a member has connected
            return str(error)

    if blocker := await wait_until(clock, attempt, not_, ADD_TIMEOUT_S, RETRY_S):
        raise TimeoutError(blocker)


async def _step(host: ControlHost, endpoint: str, clock: Clock, root: Credentials) -> str:
    """Add `host` to etcd as a learner, or promote it if it is one. Returns why it is not serving yet, or ""."""
    client_url = url(host.public, CLIENT_PORT)
    async with open_cluster([endpoint], clock, root) as cluster:
        entry = find_member(host, await cluster.members())
        if entry is None:
            await cluster.add_learner(url(host.public, PEER_PORT))
            return "it has not started"
        if entry.learner:
            # The member restarts once to open its client port. As one of two voters, that would cost the quorum.
            async with open_cluster([client_url], clock, root) as learner:
                await learner.is_leader()
            if not await cluster.is_leader():
                return "it is still a learner"
            await cluster.promote(entry)
    return "" if await is_healthy(client_url, clock, root) else "it does not serve clients"
