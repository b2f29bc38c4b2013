"""The cluster's side of the join protocol: redeems the token, and gets etcd logins from the server.

All state is in two Secrets that the chart creates empty. `cluster` has the key that the server knows the cluster by;
only the enroller reads it. `orchestrator-logins` is mounted by the orchestrators, which so start without the enroller.
"""

import base64
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Never

import msgspec
import structlog
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from fsm.health.path_mtu import NEW_SITE_MAX_MTU
from fsm.ports import Clock
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.resources import GROUPS, Json, Resource
from orchestrator.kube.enrolment.enroller import TemporaryFailure
from orchestrator.pki.keys import InvalidRequest, build_csr, needs_renewal, new_key
from orchestrator.site.join.client import JoinClient, ask_any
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

IDENTITY_SECRET, LOGINS_SECRET = "cluster", "orchestrator-logins"
"""Names of the Secrets."""
INITIAL_BACKOFF_S, MAX_BACKOFF_S, CHECK_INTERVAL_S = 1.0, 30.0, 3600.0
NO_TOKEN = "this cluster has not joined the server: set the chart's value `token`, which 'bgplb token create' prints"  # noqa: S105

SecretData = Mapping[str, bytes]


class _Secret(msgspec.Struct):
    data: dict[str, bytes] = {}


class ClusterMember:
    """A cluster's membership of a site. `namespace` has its Secrets."""

    def __init__(
        self,
        api: Api,
        namespace: str,
        server: JoinClient,
        token: Token | None,
        clock: Clock,
        utc_now: Callable[[], datetime],
    ) -> None:
        self._api, self._secrets = api, Resource("v1", "Secret", "secrets", namespace)
        self._server, self._token, self._clock, self._utc_now = server, token, clock, utc_now
        self._log = structlog.get_logger()

    async def run(self) -> Never:
        """Join, and keep the orchestrators' logins valid, until cancelled. Each new kind of failure is logged once."""
        backoff_s, last_error = INITIAL_BACKOFF_S, ""
        while True:
            try:
                await self.refresh()
            except (ApiError, Denied, InvalidRequest, Unreachable) as error:
                if str(error) != last_error:
                    self._log.error("cannot enrol with the server; retrying", error=(last_error := str(error)))
                await self._clock.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
            else:
                backoff_s, last_error = INITIAL_BACKOFF_S, ""
                await self._clock.sleep(CHECK_INTERVAL_S)

    async def refresh(self) -> None:
        """Join if necessary, and renew the orchestrators' logins if due. Raises what `run` logs."""
        identity = await self._read(IDENTITY_SECRET)
        try:
            await self._refresh_logins(identity)
        except Denied:
            if self._token is None or self._token.id.encode() == identity.get("token-id"):
                raise
            await self._refresh_logins(await self._redeem(self._token, identity))

    async def issue(self, node: str, csr: x509.CertificateSigningRequest) -> bytes:
        """Return a gateway's certificate, followed by the CA's. Raises ApiError and TemporaryFailure."""
        identity = await self._read(IDENTITY_SECRET)
        try:
            reply = await self._request(identity, [LoginRequest("node", node, csr.public_bytes(Encoding.PEM).decode())])
        except (Denied, InvalidRequest, Unreachable) as error:
            raise TemporaryFailure(str(error)) from error
        return reply.certificates[0].encode() + identity["ca.pem"]

    async def _redeem(self, token: Token, before: SecretData) -> SecretData:
        """Join with a new key, and return the new identity. The old one stays until the server has accepted it."""
        ca = (await self._server.fetch_ca(token.pin)).encode()
        key = before.get("pending.key") if before.get("pending-token-id") == token.id.encode() else None
        if key is None:  # saved first: if the reply is lost, the token is spent and only this key is accepted
            key = new_key()
            await self._write(IDENTITY_SECRET, {"pending.key": key, "pending-token-id": token.id.encode()})
        identity = {"cluster.key": key, "ca.pem": ca, "token-id": token.id.encode()}
        await self._request(identity, (), token.id, token.secret)
        await self._write(IDENTITY_SECRET, {**identity, "pending.key": None, "pending-token-id": None})
        self._log.info("cluster joined", server=str(self._server))
        return identity

    async def _request(self, identity: SecretData, logins: Sequence[LoginRequest], *token: str) -> JoinReply:
        if not {"cluster.key", "ca.pem", "token-id"} <= identity.keys():
            raise Denied(NO_TOKEN)
        token_id, secret = token or ("", "")
        request = JoinRequest(build_csr(CLUSTER, identity["cluster.key"]).decode(), token_id, secret, logins=logins)
        others = (replace(self._server, host=host) for host in identity.get("servers", b"").decode().split())
        return await ask_any([self._server, *others], lambda each: each.join(identity["ca.pem"].decode(), request))

    async def _refresh_logins(self, identity: SecretData) -> None:
        saved = await self._read(LOGINS_SECRET)
        reusable = saved if saved.get("token-id") == identity.get("token-id") else {}  # new keys after a removal
        keys = {name: reusable.get(f"{name}.key") or new_key() for name in ORCHESTRATORS}
        requests = [LoginRequest("orchestrator", name, build_csr(name, key).decode()) for name, key in keys.items()]
        reply = await self._request(identity, requests)
        hosts = [each.get("endpoint") or each["address"] for each in reply.orchestrators]
        if (servers := " ".join(sorted(hosts)).encode() if len(hosts) > 1 else None) != identity.get("servers"):
            await self._write(IDENTITY_SECRET, {"servers": servers})
        if not saved:  # only on installation, so that the operator may replace or delete it
            await self._create_group(reply.group)
        fresh = {"ca.pem": identity["ca.pem"], "token-id": identity["token-id"]}
        due = False
        for (name, key), certificate in zip(keys.items(), map(str.encode, reply.certificates), strict=True):
            old = reusable.get(f"{name}.pem", b"")
            due = due or needs_renewal(old, key, self._utc_now()) or _subject(old) != _subject(certificate)
            fresh |= {f"{name}.key": key, f"{name}.pem": certificate}
        if due:
            await self._write(LOGINS_SECRET, fresh)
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
            # The server leaves maxMtu out, because the CRD of an older chart would reject it.
            tunnel = {"maxMtu": NEW_SITE_MAX_MTU, **manifest["spec"].get("tunnel", {})}
            spec = manifest["spec"] | {"nodeSelector": labels, "tunnel": tunnel}
            body = manifest | {"apiVersion": self._api.in_group(GROUPS.api_version), "spec": spec}
            await self._api.apply(path, body, "bgplb-enroller")
            self._log.info("EdgeGateway created", group=manifest["metadata"]["name"])

    async def _read(self, name: str) -> SecretData:
        return msgspec.json.decode(await self._api.call("GET", f"{self._secrets.path}/{name}"), type=_Secret).data

    async def _write(self, name: str, changes: Mapping[str, bytes | None]) -> None:
        """Set entries of a Secret in one step; None removes one."""
        data = {key: value and base64.b64encode(value).decode() for key, value in changes.items()}
        path = f"{self._secrets.path}/{name}"
        await self._api.call("PATCH", path, body={"data": data}, content="application/merge-patch+json")


def _subject(certificate: bytes) -> x509.Name:
    return x509.load_pem_x509_certificate(certificate).subject
