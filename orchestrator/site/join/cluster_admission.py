"""Admits a Kubernetes cluster, and issues the etcd logins of its orchestrators and gateways.

The cluster's own key has no certificate and no etcd user. It only entitles the cluster to ask for those logins.
"""

import re
from datetime import datetime
from hashlib import sha256

import structlog

from fsm.text import printable
from orchestrator.config.sections import NODE_NAME, NODE_NAME_RULE
from orchestrator.pki.authority import LIFETIME, Authority
from orchestrator.site.address_plan import new_tunnel
from orchestrator.site.join.access import EtcdAccess
from orchestrator.site.join.protocol import (
    KEY_ID_DIGITS,
    MAX_NAME_LENGTH,
    ORCHESTRATORS,
    Applicant,
    Denied,
    JoinReply,
    JoinRequest,
    LoginRequest,
    read_key,
)
from orchestrator.site.join.records import Cluster, Login, Records
from orchestrator.site.join.registry import Registry
from orchestrator.site.server import Server, group_manifest
from orchestrator.store.auth import NAME_PREFIX

REPLACE_HINT = "run 'bgplb cluster remove' and then 'bgplb token create' on the server"


class ClusterAdmission:
    """Handles one request of a cluster, with the registry locked. A retry completes a partial one."""

    def __init__(self, server: Server, registry: Registry, records: Records, now: datetime) -> None:
        self._server, self._registry, self._records, self._now = server, registry, records, now

    async def process(self, request: JoinRequest, key: str, access: EtcdAccess, authority: Authority) -> JoinReply:
        """Answer the cluster whose key has the digest `key`. Raises Denied, OSError and StoreError."""
        applicants = [(each.role, self._applicant(each)) for each in request.logins]
        cluster = self._cluster(request, key)
        hosts = [each.model_dump(exclude_defaults=True) for each in self._server.all_hosts]
        if request.dry_run:
            return JoinReply(hosts)
        users = [self._user(cluster, role, applicant) for role, applicant in applicants]
        self._registry.save(self._records)
        await access.set_cluster_users(cluster.users())  # all of them, because etcd may have been restored
        structlog.get_logger().info("cluster logins issued", users=users)
        certificates = [
            authority.certify(user, applicant.public_key, login.previous)
            for user, (_, applicant), login in zip(users, applicants, request.logins, strict=True)
        ]
        group = group_manifest(self._server, new_tunnel(self._server.tunnel_port))
        return JoinReply(hosts, certificates=certificates, group=group)

    def _cluster(self, request: JoinRequest, key: str) -> Cluster:
        """Return the cluster's record, redeeming the token if the cluster is new."""
        records = self._records
        if key in records.revoked:
            raise Denied("this cluster was removed on the server; 'bgplb token create' there admits it again")
        if records.cluster is not None and records.cluster.key == key:
            return records.cluster
        if records.cluster is not None:
            records.find_token(request.token_id, request.token_secret)
            raise Denied(f"the server already has a cluster; to replace it, {REPLACE_HINT}")
        token = records.authorise(request.token_id, request.token_secret, "", self._now, cluster=True)
        token.used_by.append("cluster")
        records.cluster = Cluster(key)
        return records.cluster

    def _applicant(self, login: LoginRequest) -> Applicant:
        name = login.name
        if login.role == "orchestrator":
            _require(name in ORCHESTRATORS, name, f"one of {', '.join(ORCHESTRATORS)}")
        else:
            _require(len(name) <= 63 and bool(re.fullmatch(NODE_NAME, name)), name, NODE_NAME_RULE)
            _require(
                name not in (*self._server.site.edges, *(each.name for each in self._server.servers)),
                name,
                "different from the edge's",
            )
        return read_key(login.csr, name)[0]

    def _user(self, cluster: Cluster, role: str, applicant: Applicant) -> str:
        """Record a login and return its etcd user. A renewal keeps the user; a new key replaces it.

        etcd knows a certificate only by its common name, so no user name is ever given out twice.
        """
        logins, name = cluster.orchestrators if role == "orchestrator" else cluster.nodes, applicant.name
        if name not in logins or logins[name].key != applicant.key:
            unique = sha256(f"{cluster.key} {name} {applicant.key} {self._now.isoformat()}".encode()).hexdigest()
            short = name if len(name) <= MAX_NAME_LENGTH else f"{name[: MAX_NAME_LENGTH - 1]}+"
            if name in logins:
                cluster.retire(logins[name], self._now)
            logins[name] = Login(applicant.key, f"{NAME_PREFIX}{role}-{short}_{unique[:KEY_ID_DIGITS]}", self._now)
        logins[name].unlisted_until = logins[name].unlisted_until or self._now + LIFETIME
        return logins[name].user


def _require(valid: bool, name: str, allowed: str) -> None:
    if not valid:
        raise Denied(f"the name {printable(name, 70)}: must be {allowed}")
