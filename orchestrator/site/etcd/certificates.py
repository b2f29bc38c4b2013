"""Issues a site's certificates."""

from collections.abc import Callable, Mapping
from datetime import datetime
from pathlib import Path

from orchestrator.migrations.etcd_peer_port import restrict_peer_port
from orchestrator.pki.authority import CA, LEAF_DAYS, serial_of
from orchestrator.pki.crl import update_crl
from orchestrator.pki.folder import Folder
from orchestrator.site.etcd.state import check_members, next_state, read_state, write_state


def issue_certificates(
    description: Path, pki: Path, desired: Mapping[str, tuple[str, ...]], now: datetime, report: Callable[[str], None]
) -> None:
    """Issue the missing certificates of `desired` (name to addresses), and save the etcd members' startup options.

    Raises ConfigError, OSError and ValueError.
    """
    folder = Folder(pki, backdate=True)
    check_members(description, pki, desired, folder.issued())
    state = next_state(read_state(pki), desired, folder.issued())
    write_state(pki, state)  # first: a member counts as added only while it has no certificate
    list(folder.complete(desired, now, LEAF_DAYS))
    if (pki / f"{CA}.key").exists():
        update_crl(pki, now, drop=map(serial_of, desired))  # a removed name returns only once the operator allows it
    restrict_peer_port(folder, state, desired, now, report)
