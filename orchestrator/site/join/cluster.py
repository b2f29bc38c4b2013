"""The cluster's side of the join protocol: redeems the token, and gets etcd logins from the server.

All state is in two Secrets that the chart creates empty. `cluster` has the key that the server knows the cluster by;
only the enroller reads it. `orchestrator-logins` is mounted by the orchestrators, which so start without the enroller.
"""

import base64
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Never

import msgspec
import structlog
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from fsm.ports import Clock
from orchestrator.kube.client import Api, ApiError
from orchestrator.kube.enroller import NotNow
from orchestrator.kube.resources import GROUPS, Json, Resource
from orchestrator.pki.keys import Unfit, is_due, new_key, request_for
from orchestrator.site.join.client import Client
from orchestrator.site.join.protocol import (
    CLUSTER,
    ORCHESTRATORS,
    Denied,
    JoinReply,
    JoinRequest,
    LoginRequest,
    Token,
    Unreachable,
)

IDENTITY, LOGINS = "cluster", "orchestrator-logins"
"""Names of the Secrets."""
FIRST_WAIT_S, LONGEST_WAIT_S, CHECK_EVERY_S = 1.0, 30.0, 3600.0
NO_TOKEN = "this cluster has not joined the server: set the chart's value `token`, which 'bgplb token create' prints"  # noqa: S105

Data = Mapping[str, bytes]


class _Secret(msgspec.Struct):
    data: dict[str, bytes] = {}


class ClusterMember:
    """A cluster's membership of a site. `namespace` has its Secrets."""

    def __init__(
        self, api: Api, namespace: str, server: Client, token: Token | None, clock: Clock, today: Callable[[], datetime]
    ) -> None:
        self._api, self._secrets = api, Resource("v1", "Secret", "secrets", namespace)
        self._server, self._token, self._clock, self._today = server, token, clock, today
        self._log = structlog.get_logger()

    async def run(self) -> Never:
        """Join, and keep the orchestrators' logins valid, until cancelled. Each new kind of failure is logged once."""
        wait_s, last = FIRST_WAIT_S, ""
        while True:
            try:
                await self.refresh()
            except (ApiError, Denied, Unfit, Unreachable) as error:
                if str(error) != last:
                    self._log.error("cannot enrol with the server; retrying", error=(last := str(error)))
                await self._clock.sleep(wait_s)
                wait_s = min(2 * wait_s, LONGEST_WAIT_S)
            else:
                wait_s, last = FIRST_WAIT_S, ""
                await self._clock.sleep(CHECK_EVERY_S)

    async def refresh(self) -> None:
        """Join if necessary, and renew the orchestrators' logins if due. Raises what `run` logs."""
        identity = await self._read(IDENTITY)
        try:
            await self._refresh_logins(identity)
        except Denied:
            if self._token is None or self._token.id.encode() == identity.get("token-id"):
                raise
            await self._refresh_logins(await self._redeem(self._token, identity))

    async def issue(self, node: str, csr: x509.CertificateSigningRequest) -> bytes:
        """Return a gateway's certificate, followed by the CA's. Raises ApiError and NotNow."""
        identity = await self._read(IDENTITY)
        try:
            reply = await self._ask(identity, [LoginRequest("node", node, csr.public_bytes(Encoding.PEM).decode())])
        except (Denied, Unfit, Unreachable) as error:
            raise NotNow(str(error)) from error
        return reply.certificates[0].encode() + identity["ca.pem"]

    async def _redeem(self, token: Token, before: Data) -> Data:
        """Join with a new key, and return the new identity. The old one stays until the server has accepted it."""
        ca = (await self._server.fetch_ca(token.pin)).encode()
        key = before.get("pending.key") if before.get("pending-token-id") == token.id.encode() else None
        if key is None:  # saved first: if the reply is lost, the token is spent and only this key is accepted
            await self._write(IDENTITY, {"pending.key": (key := new_key()), "pending-token-id": token.id.encode()})
        identity = {"cluster.key": key, "ca.pem": ca, "token-id": token.id.encode()}
        await self._ask(identity, (), token.id, token.secret)
        await self._write(IDENTITY, {**identity, "pending.key": None, "pending-token-id": None})
        self._log.info("cluster joined", server=str(self._server))
        return identity

    async def _ask(self, identity: Data, logins: Sequence[LoginRequest], *token: str) -> JoinReply:
        if not {"cluster.key", "ca.pem", "token-id"} <= identity.keys():
            raise Denied(NO_TOKEN)
        token_id, secret = token or ("", "")
        request = JoinRequest(request_for(CLUSTER, identity["cluster.key"]).decode(), token_id, secret, logins=logins)
        return await self._server.join(identity["ca.pem"].decode(), request)

    async def _refresh_logins(self, identity: Data) -> None:
        saved = await self._read(LOGINS)
        kept = saved if saved.get("token-id") == identity.get("token-id") else {}  # new keys after a removal
        keys = {name: kept.get(f"{name}.key") or new_key() for name in ORCHESTRATORS}
        asked = [LoginRequest("orchestrator", name, request_for(name, key).decode()) for name, key in keys.items()]
        reply = await self._ask(identity, asked)
        if not saved:  # only on installation, so that the operator may replace or delete it
            await self._create_group(reply.group)
        fresh = {"ca.pem": identity["ca.pem"], "token-id": identity["token-id"]}
        due = False
        for (name, key), certificate in zip(keys.items(), map(str.encode, reply.certificates), strict=True):
            old = kept.get(f"{name}.pem", b"")
            due = due or is_due(old, key, self._today()) or _subject(old) != _subject(certificate)
            fresh |= {f"{name}.key": key, f"{name}.pem": certificate}
        if due:
            await self._write(LOGINS, fresh)
            self._log.info("orchestrators' certificates installed")

    async def _create_group(self, manifest: Json) -> None:
        """Create the server's EdgeGateway, unless one of that name exists."""
        path = f"{GROUPS.path}/{manifest['metadata']['name']}"
        try:
            await self._api.call("GET", path)
        except ApiError as error:
            if error.code != 404:
                raise
            labels = {self._api.in_group(name): value for name, value in manifest["spec"]["nodeSelector"].items()}
            spec = manifest["spec"] | {"nodeSelector": labels}
            body = manifest | {"apiVersion": self._api.in_group(GROUPS.api_version), "spec": spec}
            await self._api.apply(path, body, "bgplb-enroller")
            self._log.info("EdgeGateway created", group=manifest["metadata"]["name"])

    async def _read(self, name: str) -> Data:
        return msgspec.json.decode(await self._api.call("GET", f"{self._secrets.path}/{name}"), type=_Secret).data

    async def _write(self, name: str, changes: Mapping[str, bytes | None]) -> None:
        """Set entries of a Secret in one step; None removes one."""
        data = {key: value and base64.b64encode(value).decode() for key, value in changes.items()}
        path = f"{self._secrets.path}/{name}"
        await self._api.call("PATCH", path, body={"data": data}, content="application/merge-patch+json")


def _subject(certificate: bytes) -> x509.Name:
    return x509.load_pem_x509_certificate(certificate).subject
