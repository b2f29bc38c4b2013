"""etcd credentials for a lab: a CA, certificates and passwords.

They are generated for each lab, stored in its disk directory and removed with it.
"""

import secrets
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path

from bgplb_lab.topology import Auth, Host, Role, Topology
from cryptography import x509

from orchestrator.pki.authority import Authority

ROOT = "root"
"""etcd's superuser; the name is fixed."""
OPERATOR = "bgplb-operator-lab"
"""The etcd user of the CLI on the orchestrator hosts."""
VALID_DAYS = 2
PASSWORDS = "passwords"
"""Directory with one password file per user, for `bgplb etcd bootstrap-auth --passwords`."""
_FOLDER = "/etc/bgplb"


DAEMONS = {Role.ORCHESTRATOR: "orchestrator", Role.EDGE: "edge", Role.GATEWAY: "node"}
"""Roles whose daemon logs in to etcd, and their label in user names and `bootstrap-auth` options."""


def daemon_user(host: str, role: Role) -> str | None:
    """Return the etcd user of a host's daemon, or None if it has no daemon."""
    return f"bgplb-{DAEMONS[role]}-{host}" if role in DAEMONS else None


def users(topology: Topology) -> list[str]:
    """Return all etcd users of the lab."""
    daemons = (f"bgplb-{label}-{name}" for role, label in DAEMONS.items() for name in topology.with_role(role))
    return [ROOT, OPERATOR, *daemons]


def bootstrap_args(topology: Topology) -> list[str]:
    """The `bgplb` arguments that create all etcd users and roles. The host must have root's credentials."""
    args = ["etcd", "bootstrap-auth", "--operator", OPERATOR.removeprefix("bgplb-operator-"), "--enable"]
    for role, kind in DAEMONS.items():
        args += [arg for name in topology.with_role(role) for arg in (f"--{kind}", name)]
    if topology.auth is Auth.PASSWORD:
        args += ["--passwords", f"{_FOLDER}/{PASSWORDS}"]
    return [*args, "--config", f"{_FOLDER}/root.yaml"]


def section(auth: Auth, members: Iterable[str], user: str, stem: str = "etcd") -> dict[str, object]:
    """Return the `etcd` section of a configuration file; `stem` is the base name of the user's credential files."""
    settings: dict[str, object] = {"endpoints": [auth.url(address, 2379) for address in members]}
    if auth is Auth.NONE:
        return {**settings, "allow_plaintext": True}  # the management network never leaves the lab's namespaces
    settings["ca"] = f"{_FOLDER}/ca.pem"
    if auth is Auth.CERTIFICATE:
        return {**settings, "cert": f"{_FOLDER}/{stem}.pem", "key": f"{_FOLDER}/{stem}.key"}
    return {**settings, "username": user, "password_file": f"{_FOLDER}/{stem}.password"}


class Issuer:
    """Issues the etcd credentials of each host."""

    def __init__(self, topology: Topology) -> None:
        self.auth = topology.auth
        self._enrolled, self._orchestrators = topology.kubelets, topology.orchestrators
        self._authority = Authority("bgplb-lab-ca", datetime.now(UTC), VALID_DAYS)
        self._passwords = {user: secrets.token_hex(16) for user in users(topology)}

    def _login(self, user: str, stem: str) -> dict[str, str]:
        """Return a user's credential files: name -> content."""
        if self.auth is Auth.CERTIFICATE:
            return self._authority.issue(user, stem)
        return {f"{stem}.password": self._passwords[user] + "\n"}

    def _for_chart(self) -> dict[str, str]:
        """Return the credential files from which the chart's Secrets are made: name -> content."""
        files = {"ca.pem": self._authority.pem, "ca.key": self._authority.key, **self._login(ROOT, ROOT)}
        for name in self._orchestrators:
            files |= self._login(f"bgplb-orchestrator-{name}", name)
        return files

    def files(self, host: Host) -> Iterator[tuple[str, str]]:
        """Yield (relative path, content) of a host's credential files in /etc/bgplb."""
        if self.auth is Auth.NONE:
            return
        user = daemon_user(host.name, host.role)
        if host.name in self._enrolled:
            return
        if host.role is Role.CONTROL_PLANE and self._enrolled:
            yield from ((f"pki/{name}", text) for name, text in self._for_chart().items())
        if host.role is Role.ETCD or user is not None:
            yield "ca.pem", self._authority.pem
        if host.role is Role.ETCD:
            names = [x509.IPAddress(ip_address(host.management))]
            yield from self._authority.issue(host.name, "member", names).items()
        if user is not None:
            yield from self._login(user, "etcd").items()
        if host.role is Role.ORCHESTRATOR:
            yield from self._login(OPERATOR, "operator").items()
            yield from self._login(ROOT, ROOT).items()
            if self.auth is Auth.PASSWORD:
                yield from ((f"{PASSWORDS}/{user}", f"{password}\n") for user, password in self._passwords.items())


def write(folder: Path, relative: str, text: str) -> None:
    """Write a credential file with mode 0600."""
    path = folder / relative
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.touch(mode=0o600)
    path.write_text(text, encoding="utf-8")
