"""The server's record of join tokens, joined gateways and revoked keys. It holds digests only, no secrets."""

import hmac
from datetime import datetime, timedelta
from hashlib import sha256

import msgspec

from orchestrator.pki.authority import LIFETIME
from orchestrator.site.join.protocol import Denied, Token, user_of
from orchestrator.store.auth import NAME_PREFIX

FILE = "registry.json"
EXPIRED_RETENTION = timedelta(days=30)
_SERVER_MARK = "server:"
"""Precedes the digest of a server's token, so that no loss of a field can turn it into a gateway's."""
_COMPUTE_MARK = "compute:"
"""The same for a compute node's token."""
NEW_TOKEN_HINT = "run 'bgplb token create' on the server for a new one"  # noqa: S105


class TokenRecord(msgspec.Struct):
    """An issued token. `uses` limits the number of gateways and `name` their name; 0 and "" mean no limit."""

    digest: str
    expires: datetime
    uses: int = 0
    name: str = ""
    revoked: bool = False
    used_by: list[str] = []
    cluster: bool = False
    """Whether it admits a Kubernetes cluster instead of gateways."""
    known_to: list[str] = []
    """The members that showed it without needing it, as in a repeated join. That does not count as a use."""

    @property
    def role(self) -> str:
        """What it admits: "server", "compute", "cluster" or "gateway"."""
        if self.digest.startswith(_COMPUTE_MARK):
            return "compute"
        return "server" if self.digest.startswith(_SERVER_MARK) else "cluster" if self.cluster else "gateway"

    def state(self, now: datetime) -> str:
        """Return "valid", "revoked", "expired" or "used up"."""
        if self.revoked:
            return "revoked"
        if now >= self.expires:
            return "expired"
        return "used up" if 0 < self.uses <= len(self.used_by) else "valid"

    def is_held_by(self, name: str) -> bool:
        return name in self.used_by or name in self.known_to


class Member(msgspec.Struct):
    """A joined gateway: the digest of its public key, and whether it has been added to the EdgeGateway manifest."""

    key: str
    listed: bool = False
    unlisted_until: datetime | None = None
    """Until when it may have a certificate with a random serial number, which no CRL lists. None is unknown."""
    compute: bool = False
    """Whether it is a compute node. That counts as `listed`, so that nothing adds it to the manifest."""


class Login(msgspec.Struct):
    """A daemon in the cluster: the digest of its public key, and its etcd user."""

    key: str
    user: str
    unlisted_until: datetime | None = None
    """As for a `Member`."""


class Cluster(msgspec.Struct):
    """The joined Kubernetes cluster: the digest of its public key, and its daemons by name."""

    key: str
    orchestrators: dict[str, Login] = {}
    nodes: dict[str, Login] = {}
    replaced: list[Login] = []
    """Logins that a new key has replaced. Only root can revoke their certificates, which the next removal does."""

    def retire(self, login: Login, now: datetime) -> None:
        """Remember a login that gets no further certificate."""
        self.replaced.append(Login(login.key, login.user, login.unlisted_until or now + LIFETIME))

    def users(self) -> dict[str, tuple[str, str]]:
        """Map each etcd user to its daemon's role and name."""
        roles = {"orchestrator": self.orchestrators, "node": self.nodes}
        return {login.user: (role, name) for role, logins in roles.items() for name, login in logins.items()}


class Records(msgspec.Struct):
    """Tokens by ID, gateways and compute nodes by name, the key digests of removed members, and the cluster."""

    tokens: dict[str, TokenRecord] = {}
    gateways: dict[str, Member] = {}
    revoked: list[str] = []
    cluster: Cluster | None = None
    returning: list[str] = []
    """The members from before `restore --new-keys`. They may join again, although the manifests have their names."""

    def etcd_users(self) -> dict[str, str]:
        """Map the etcd user of each joined gateway, and of the cluster's daemons, to its etcd role."""
        joined = ((name, gateway.key) for name, gateway in self.gateways.items() if gateway.key not in self.revoked)
        users = {user_of(name, key): f"{NAME_PREFIX}node-{name}" for name, key in joined}
        if self.cluster is not None and self.cluster.key not in self.revoked:
            users |= {login.user: f"{NAME_PREFIX}orchestrator" for login in self.cluster.orchestrators.values()}
            users |= {login.user: f"{NAME_PREFIX}node-{name}" for name, login in self.cluster.nodes.items()}
        return users

    def add_token(
        self,
        token: Token,
        now: datetime,
        ttl: timedelta,
        uses: int = 0,
        name: str = "",
        *,
        cluster: bool = False,
        server: bool = False,
        compute: bool = False,
    ) -> None:
        """Record a new token, and forget those that expired long ago."""
        self.tokens = {id_: each for id_, each in self.tokens.items() if each.expires + EXPIRED_RETENTION > now}
        digest = _SERVER_MARK * server + _COMPUTE_MARK * compute + _digest(token.secret)
        self.tokens[token.id] = TokenRecord(digest, now + ttl, uses, name, cluster=cluster)

    def find_token(self, id_: str, secret: str) -> TokenRecord:
        """Return the record of a token in any state. Raises Denied."""
        token = self.tokens.get(id_)
        if token is None or not hmac.compare_digest(token.digest.rpartition(":")[2], _digest(secret)):
            raise Denied(f"the token is wrong: the server does not know it; {NEW_TOKEN_HINT}")
        return token

    def note_holder(self, id_: str, secret: str, name: str) -> bool:
        """Remember that the member `name` has this token, if it is one. Returns whether that is news."""
        try:
            token = self.find_token(id_, secret)
        except Denied:
            return False
        if is_news := not token.is_held_by(name):
            token.known_to.append(name)
        return is_news

    def revoke_tokens_of(self, name: str, now: datetime) -> list[str]:
        """Revoke the tokens that the host `name` has, and return the IDs of those that could still admit a host."""
        held = {id_: token for id_, token in self.tokens.items() if token.is_held_by(name)}
        valid = [id_ for id_, token in held.items() if token.state(now) == "valid"]
        for token in held.values():
            token.revoked = True
        return valid

    def authorise(
        self,
        id_: str,
        secret: str,
        name: str,
        now: datetime,
        *,
        cluster: bool = False,
        server: bool = False,
        compute: bool = False,
    ) -> TokenRecord:
        """Return the token's record if it admits `name` in that role, by default as a gateway. Raises Denied."""
        token = self.find_token(id_, secret)
        if server and token.role != "server":
            raise Denied(f"the token {id_} is not for servers; 'bgplb token create --role server' prints one")
        if token.role == "server" and not server:
            raise Denied(f"the token {id_} is for servers; give --role server, or {NEW_TOKEN_HINT}")
        if compute and token.role != "compute":
            raise Denied(f"the token {id_} is not for compute nodes; 'bgplb token create --role compute' prints one")
        if token.role == "compute" and not compute:
            raise Denied(f"the token {id_} is for compute nodes; give --role compute, or {NEW_TOKEN_HINT}")
        if token.cluster != cluster:
            raise Denied(f"the token {id_} is for {'a cluster' if token.cluster else 'gateways'}; {NEW_TOKEN_HINT}")
        if (state := token.state(now)) != "valid":
            raise Denied(f"the token {id_} {'has' if state == 'expired' else 'is'} {state}; {NEW_TOKEN_HINT}")
        if token.name not in ("", name):
            raise Denied(f"the token {id_} is for the name {token.name}, not {name}; use --name {token.name}")
        return token


def _digest(secret: str) -> str:
    return sha256(secret.encode()).hexdigest()
