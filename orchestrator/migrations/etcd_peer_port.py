"""Up to 0.2.0, etcd's peer port accepted every certificate of the site's CA, also an agent's."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from orchestrator.pki.authority import CA, LEAF_DAYS
from orchestrator.pki.folder import Folder
from orchestrator.pki.keys import is_member
from orchestrator.site.etcd.settings import CLIENT_PORT, url
from orchestrator.site.etcd.state import ClusterState, members_of, write_state
from orchestrator.store.etcd.ports import presented_certificate, tls_context
from orchestrator.store.known_members import member_name


def restrict_peer_port(
    folder: Folder,
    state: ClusterState,
    desired: Mapping[str, tuple[str, ...]],
    now: datetime,
    report: Callable[[str], None],
) -> None:
    """Take the next step, if any is left. `desired` maps the names of the site's certificates to their addresses.

    There are two rounds, so that members stay connected: first all members get certificates with one shared common
    name, then they require that name of peers. Raises OSError and ValueError.
    """
    pki = folder.path
    for issued in folder.outdated_members():
        if not (pki / f"{CA}.key").exists():
            report(f"note: etcd's peer port accepts clients; to restrict it, restore {pki}/{CA}.key and run this again")
            return
        folder.issue(folder.authority(now, LEAF_DAYS), issued.name, issued.addresses)
    if state.restrict_peers:
        return
    members = members_of(desired)
    if len(members) > 1 and (pending := _without_member_certificate(pki, members)):
        step = f"round 1 of 2: run 'bgplb site join' on {', '.join(pending)}, one at a time, then run this again"
    else:
        write_state(pki, replace(state, restrict_peers=True))
        step = "last round: run 'bgplb site join' on each orchestrator, one at a time"
    report(f"note: restricting etcd's peer port, {step}")


def _without_member_certificate(pki: Path, members: Mapping[str, tuple[str, ...]]) -> list[str]:
    """Return the hosts whose etcd is down, or whose certificate lacks the common name that etcd members share."""
    context = tls_context(pki / "ca.pem", pki / "root.pem", pki / "root.key")

    def is_migrated(address: str) -> bool:
        certificate = presented_certificate(url(address, CLIENT_PORT), context)
        return certificate is not None and is_member(certificate)

    pending = (name for name, addresses in members.items() if not any(map(is_migrated, addresses)))
    return [name.removeprefix(member_name("")) for name in pending]
