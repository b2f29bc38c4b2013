"""The etcd steps of the commands that set up a site."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from orchestrator.cli.environment import CliError, Environment, Exit, silence_grpc
from orchestrator.cli.etcd_prepare import is_prepared
from orchestrator.pki.authority import OTHERS_DAYS

if TYPE_CHECKING:
    from orchestrator.config.sections import Etcd
    from orchestrator.site.description import Decider
    from orchestrator.site.host_bundle import Machine
    from orchestrator.store.etcd_cluster import ClusterMember
    from orchestrator.store.etcd_login import Login

CLIENTS, PEERS = 2379, 2380
"""Ports of etcd."""
ANSWER_S = 1.0
START_WITHIN_S, WAITING_WITHIN_S, RETRY_S = 90.0, 15.0, 0.25


def issue_certificates(description: Path, pki: Path, wanted: Mapping[str, tuple[str, ...]]) -> None:
    """Issue the missing certificates of `wanted` (name to addresses), and save the etcd members' startup options.

    If etcd's peer port still accepts client certificates, it is restricted in two rounds, so that members stay
    connected: first all members get certificates with one shared common name, then they require that name of peers.
    Raises ConfigError, OSError and ValueError.
    """
    from orchestrator.pki.authority import CA
    from orchestrator.pki.folder import Folder
    from orchestrator.site.etcd.state import check_members, members_of, next_state, read_state, write_state

    folder, now = Folder(pki), datetime.now(UTC)
    check_members(description, pki, wanted, folder.issued())
    state = next_state(read_state(pki), wanted, folder.issued())
    write_state(pki, state)  # first: a member counts as added only while it has no certificate
    list(folder.complete(wanted, now, OTHERS_DAYS))
    for each in folder.outdated_members():
        if not (pki / f"{CA}.key").exists():
            print(f"note: etcd's peer port accepts clients; to restrict it, restore {pki}/{CA}.key and run this again")
            return
        folder.issue(folder.authority(now, OTHERS_DAYS), each.name, each.addresses)
    if state.restrict_peers:
        return
    members = members_of(wanted)
    if len(members) > 1 and (pending := _without_member_certificate(pki, members)):
        step = f"round 1 of 2: run 'bgplb site join' on {', '.join(pending)}, one at a time, then run this again"
    else:
        write_state(pki, replace(state, restrict_peers=True))
        step = "last round: run 'bgplb site join' on each orchestrator, one at a time"
    print(f"note: restricting etcd's peer port, {step}")


def _without_member_certificate(pki: Path, members: Mapping[str, tuple[str, ...]]) -> list[str]:
    """Return the hosts whose etcd is down, or whose certificate lacks the common name that etcd members share."""
    silence_grpc()
    from orchestrator.pki.keys import is_member
    from orchestrator.site.etcd.settings import member_name, url
    from orchestrator.store.etcd_ports import presented_certificate, tls_context

    context = tls_context(pki / "ca.pem", pki / "root.pem", pki / "root.key")

    def done(address: str) -> bool:
        return (found := presented_certificate(url(address, CLIENTS), context)) is not None and is_member(found)

    return [name.removeprefix(member_name("")) for name, addresses in members.items() if not any(map(done, addresses))]


def update_cluster(env: Environment, root: "Etcd", orchestrators: "Sequence[Decider]") -> str:
    """Add the new orchestrators to the running etcd cluster. Returns the operator's next step, if any.

    `root` is etcd's root login, with one endpoint per orchestrator. No host is added until all new hosts are ready,
    because a two-member cluster fails more often than a single member. Raises CliError.
    """
    import asyncio

    from orchestrator.site.etcd.growth import add_member, entry_of, non_voters, update_peer_url
    from orchestrator.store.connect import read_login

    login = read_login(root)
    if not (members := _member_list(env, root.endpoints, login)):
        raise CliError(Exit.UNREACHABLE, f"etcd does not list its members ({', '.join(root.endpoints)})")
    if len(orchestrators) == 1 and entry_of(orchestrators[0], members):  # only a single server can change its address
        asyncio.run(update_peer_url(orchestrators[0], env.clock, root.endpoints[0], login))
    new = non_voters(orchestrators, members)
    unlisted = [host for host in new if entry_of(host, members) is None]
    if absent := [name for name, ready in listening(unlisted, CLIENTS).items() if not ready]:
        hosts = ", ".join(host.name for host in orchestrators if host not in new)
        return (
            f"to add {', '.join(absent)} to etcd, open TCP {CLIENTS} and {PEERS} between the orchestrators, run "
            f"'bgplb site join FILE' on {hosts} and then on {', '.join(absent)}, and run this again"
        )
    for index, host in enumerate(new):
        voters = [url for url, each in zip(root.endpoints, orchestrators, strict=True) if each not in new[index:]]
        print(f"etcd: adding {host.name}", flush=True)
        try:
            asyncio.run(add_member(host, voters, env.clock, login))
        except TimeoutError as error:
            fix = f"check 'journalctl -u etcd' and TCP {PEERS} there, and run this again"
            raise CliError(Exit.TIMED_OUT, f"{host.name} has not joined etcd: {error}; {fix}") from error
    if new:
        print(f"etcd: {len(orchestrators)} voting members")
    return ""


def _member_list(env: Environment, endpoints: Sequence[str], login: "Login") -> "list[ClusterMember]":
    """Return etcd's member list from the first endpoint that has a leader; empty if none has."""
    import asyncio

    from orchestrator.store.etcd_cluster import open_cluster
    from orchestrator.store.port import StoreError

    async def ask(endpoint: str) -> "list[ClusterMember]":
        try:
            async with open_cluster([endpoint], env.clock, login) as cluster:
                return await cluster.members()
        except StoreError:
            return []

    async def first() -> "list[ClusterMember]":
        for answer in asyncio.as_completed([ask(each) for each in endpoints]):
            if members := await answer:
                return members
        return []

    return asyncio.run(first())


def _client(machine: "Machine") -> "tuple[dict[str, str], Login]":
    """Return the etcd endpoints by host name, and the TLS credentials, for the orchestrator host `machine`."""
    silence_grpc()
    from orchestrator.site.etcd.settings import endpoints_from
    from orchestrator.store.etcd_login import Login, Tls

    tls = Tls(machine.ca.encode(), machine.login.cert.encode(), machine.login.key.encode())
    return endpoints_from(machine.name, machine.orchestrators), Login(tls)


def check_restart(env: Environment, machine: "Machine") -> None:
    """Raise CliError if restarting this host's etcd member would lose the quorum because other members are down."""
    import asyncio

    endpoints, login = _client(machine)
    from orchestrator.site.etcd.growth import non_voters
    from orchestrator.store.etcd_cluster import serves

    own = [each for each in machine.orchestrators if each.name == machine.name]
    if len(endpoints) == 1 or not listening(own, CLIENTS)[machine.name]:
        return
    members = _member_list(env, [endpoints[machine.name]], login)
    new = non_voters(machine.orchestrators, members)
    others = [each.name for each in machine.orchestrators if each not in (*new, *own)]
    down = [name for name in others if not asyncio.run(serves(endpoints[name], env.clock, login))]
    if down and len(others) - len(down) <= sum(not each.learner for each in members) // 2:
        text = f"etcd must restart here, and would lose its quorum: the member on {', '.join(down)} is down"
        raise CliError(Exit.REFUSED, f"{text}; nothing was changed. Repair that member and run this again")


def listening(orchestrators: "Collection[Decider]", port: int) -> dict[str, bool]:
    """Map each orchestrator's name to whether it accepts TCP connections on `port`."""
    import asyncio

    async def listens(address: str) -> bool:
        try:
            async with asyncio.timeout(ANSWER_S):
                _, writer = await asyncio.open_connection(address, port)
        except OSError:  # includes TimeoutError
            return False
        writer.close()
        return True

    async def reachable(host: "Decider") -> bool:
        return any(await asyncio.gather(*map(listens, {host.address, host.public})))

    async def ask() -> dict[str, bool]:
        found = await asyncio.gather(*(reachable(each) for each in orchestrators))
        return {each.name: answer for each, answer in zip(orchestrators, found, strict=True)}

    return asyncio.run(ask())


def await_member(env: Environment, machine: "Machine") -> str:
    """Wait until this host's etcd member serves clients, and return "". Raises CliError on timeout.

    If other hosts must be set up first, return instructions for the operator instead.
    """
    import asyncio

    endpoints, login = _client(machine)
    from dataplane.host.programs import run
    from orchestrator.site.etcd.settings import DATA_DIR
    from orchestrator.store.etcd_cluster import serves

    async def started() -> bool:
        # While a restart is queued, the old process still answers.
        queued = (
            await run("systemctl", "show", "--value", "--property=Job", "etcd", deadline_s=START_WITHIN_S)
        ).strip()
        return not queued and await serves(endpoints[machine.name], env.clock, login)

    if not is_prepared(DATA_DIR) and (step := _first_start_step(env, machine)):
        return step
    until_s = env.clock.now() + START_WITHIN_S
    while not asyncio.run(started()):
        if env.clock.now() >= until_s:
            if step := _quorum_step(machine):
                return step
            text = f"etcd does not serve after {START_WITHIN_S:.0f} s: see 'journalctl -u etcd' and 'bgplb doctor'"
            raise CliError(Exit.TIMED_OUT, text)
        asyncio.run(env.clock.sleep(RETRY_S))
    return ""


def _first_start_step(env: Environment, machine: "Machine") -> str:
    """Return what the operator must run on other hosts before this host's new etcd member can start, or ""."""
    import asyncio

    from orchestrator.site.etcd.growth import non_voters

    endpoints, login = _client(machine)
    own = [each for each in machine.orchestrators if each.name == machine.name]
    others = listening([each for each in machine.orchestrators if each not in own], CLIENTS)
    members = _member_list(env, [endpoints[name] for name, up in others.items() if up], login)
    if bool(non_voters(own, members)) if members else machine.etcd is not None and machine.etcd.added:
        step, port = (
            "'bgplb site join' on the other orchestrators, then 'bgplb site apply' to add them to etcd",
            CLIENTS,
        )
    else:
        step, port = _quorum_step(machine), PEERS
    until_s = env.clock.now() + WAITING_WITHIN_S
    while step and not listening(own, port)[machine.name] and env.clock.now() < until_s:
        asyncio.run(env.clock.sleep(RETRY_S))  # the next step looks for this port
    return step


def _quorum_step(machine: "Machine") -> str:
    """Return the operator's next step if too few etcd members have joined for a quorum, else an empty string."""
    joined = {**listening(machine.orchestrators, PEERS), machine.name: True}  # the local member is starting
    quorum = len(joined) // 2 + 1
    if sum(joined.values()) >= quorum:
        return ""
    others = " or ".join(name for name, found in joined.items() if not found)
    return f"'bgplb site join' on {others}: etcd needs {quorum} of {len(joined)} members"
