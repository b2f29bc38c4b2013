"""The cluster's side of the join protocol: redeems the token, and gets etcd logins from the server.

All state is in two Secrets. One has the key that the server knows the cluster by; only the enroller reads it. The
other is mounted by the orchestrators, which so start without the enroller.
"""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Never

import structlog
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from fsm.backoff import Backoff
from fsm.health.path_mtu import NEW_SITE_MAX_MTU
from fsm.ports import Clock
from fsm.problems import WarningKind
from fsm.records.host import HostWarning
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.resources import GROUPS, Json
from orchestrator.kube.enrolment import chart_ranges, secrets
from orchestrator.kube.enrolment.enroller import TemporaryFailure
from orchestrator.pki.extension import longer_ca
from orchestrator.pki.keys import InvalidRequest, asks_for_backdating, build_csr, needs_renewal, new_key
from orchestrator.process.process import wait_first
from orchestrator.process.renewal_state import LASTING_S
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
    pin_of,
)
from orchestrator.tasks.main_loops import main_loop

IDENTITY_SECRET, LOGINS_SECRET = secrets.IDENTITY.spare, secrets.LOGINS.spare
"""Names of the Secrets that the chart declares."""
BACKOFF_S = Backoff(1.0, 30.0)
CHECK_INTERVAL_S = 3600.0
NO_TOKEN = "this cluster has not joined the server: set the chart's value `token`, which 'bgplb token create' prints"  # noqa: S105
_DEFAULT_DENY_HINT = "if this cluster denies traffic by default, see docs/guides/network-policies.md"

SecretData = Mapping[str, bytes]
_NOT_PENDING = {"pending.key": None, "pending-token-id": None}


class ClusterMember:
    """A cluster's membership of a site. `namespace` has its Secrets, and `session_ranges` is the chart's value."""

    def __init__(
        self,
        api: Api,
        namespace: str,
        server: JoinClient,
        token: Token | None,
        clock: Clock,
        utc_now: Callable[[], datetime],
        session_ranges: Sequence[str],
    ) -> None:
        self._api, self._session_ranges = api, session_ranges
        self._namespace = namespace
        self._identity = secrets.KeptSecret(api, namespace, secrets.IDENTITY)
        self._logins = secrets.KeptSecret(api, namespace, secrets.LOGINS)
        self._changed = asyncio.Event()
        self._server, self._token, self._clock, self._utc_now = server, token, clock, utc_now
        self._log = structlog.get_logger()
        self._refreshed_s, self._renewed_s = clock.now(), -math.inf

    async def run(self) -> Never:
        """Join, and keep the orchestrators' logins valid, until cancelled. Each new kind of failure is logged once."""
        backoff_s, last_error = BACKOFF_S.first, ""
        while True:
            self._changed.clear()
            try:
                await self.refresh()
                await secrets.publish_report(self._api, self._namespace, None)
            except (ApiError, Denied, InvalidRequest, Unreachable) as error:
                if str(error) != last_error:
                    unanswered = isinstance(error, Unreachable) or (isinstance(error, ApiError) and not error.code)
                    hint = {"hint": _DEFAULT_DENY_HINT} if unanswered else {}
                    self._log.error("cannot enrol with the server; retrying", error=(last_error := str(error)), **hint)
                with suppress(ApiError):
                    await secrets.publish_report(self._api, self._namespace, await self._warning(error))
                await self._pause(backoff_s)
                backoff_s = BACKOFF_S.after(backoff_s)
            else:
                backoff_s, last_error = BACKOFF_S.first, ""
                await self._pause(CHECK_INTERVAL_S)

    async def watch(self) -> None:
        """Wake `run` whenever one of the Secrets changes, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for secret in (self._identity, self._logins):
                for informer in secret.informers(self._clock, self._changed.set):
                    tasks.create_task(informer.run())

    async def _pause(self, duration_s: float) -> None:
        """Sleep until a Secret changes. A tool that keeps emptying one must not cause a busy loop."""
        await self._clock.sleep(BACKOFF_S.first)
        if duration_s > BACKOFF_S.first:
            rest = asyncio.create_task(self._clock.sleep(duration_s - BACKOFF_S.first))
            await wait_first(rest, asyncio.create_task(self._changed.wait()))

    async def _warning(self, error: Exception) -> HostWarning | None:
        """Describe a failed refresh for the operator. With intact keys, a short outage of the server is none."""
        fix = ""
        has_key = bool(self._identity.versions(await self._identity.read()))
        mounted, *_ = (await self._logins.read()).values()
        has_logins = secrets.LOGINS.is_intact(mounted.data)
        if not has_key:
            effect = secrets.LOST_KEY
            if isinstance(error, Denied):
                fix = secrets.LOST_KEY_FIX
        elif not has_logins:
            effect = f"the Secret {secrets.LOGINS.name} has no keys, so no orchestrator can start"
        elif self._clock.now() - self._refreshed_s >= LASTING_S:
            return WarningKind.RENEWAL_FAILING.report(error=error)
        elif isinstance(error, Unreachable):
            return None
        else:
            effect = "the enroller cannot renew certificates"
        return WarningKind.CLUSTER_KEYS.report(
            urgent=not (has_key and has_logins), fix=fix, effect=effect, error=error, namespace=self._namespace
        )

    @main_loop()
    async def refresh(self) -> None:
        """Restore the Secrets, join if necessary, and renew the logins if due. Raises what `run` logs."""
        identities = await self._identity.restore()
        logins = await self._logins.restore()
        refusal = Denied(NO_TOKEN)
        if self._token and any(_pin(each) != self._token.pin for each in identities):
            # The site has new keys, but a server with the old ones may still answer. A mistyped token stops no renewal.
            with suppress(Denied, Unreachable):
                await self._server.fetch_ca(self._token.pin)
                identities = [each for each in identities if _pin(each) == self._token.pin]
        for identity in identities:  # if the copies differ, only the server knows which is right
            try:
                await self._refresh_logins(identity, logins)
            except Denied as error:
                refusal = error
            else:
                return
        if self._token is None or self._token.id.encode() in (each["token-id"] for each in identities):
            raise refusal
        await self._refresh_logins(await self._redeem(self._token), logins)

    async def issue(self, node: str, csr: x509.CertificateSigningRequest) -> bytes:
        """Return a gateway's certificate, followed by the CA's. Raises ApiError and TemporaryFailure."""
        identities = self._identity.versions(await self._identity.read())
        if not identities:
            raise TemporaryFailure(NO_TOKEN)
        identity = identities[0]
        previous = "" if asks_for_backdating(csr) else None
        login = LoginRequest("node", node, csr.public_bytes(Encoding.PEM).decode(), previous)
        try:
            reply = await self._request(identity, [login])
        except (Denied, InvalidRequest, Unreachable) as error:
            raise TemporaryFailure(str(error)) from error
        return reply.certificates[0].encode() + _ca_after(identity, reply)

    async def _redeem(self, token: Token) -> SecretData:
        """Join with a new key, and return the new identity. The old one stays until the server has accepted it."""
        ca = (await self._server.fetch_ca(token.pin)).encode()
        copies = (secret.data for secret in (await self._identity.read()).values())
        pending = (each.get("pending.key") for each in copies if each.get("pending-token-id") == token.id.encode())
        key = next(pending, None) or new_key()
        # Saved first: if the reply is lost, the token is spent and only this key is accepted.
        await self._identity.update({"pending.key": key, "pending-token-id": token.id.encode()})
        identity = {"cluster.key": key, "ca.pem": ca, "token-id": token.id.encode()}
        await self._request(identity, (), token.id, token.secret)
        await self._identity.update({**identity, "servers": None, **_NOT_PENDING})
        self._log.info("cluster joined", server=str(self._server))
        return identity

    async def _request(self, identity: SecretData, logins: Sequence[LoginRequest], *token: str) -> JoinReply:
        token_id, secret = token or ("", "")
        request = JoinRequest(build_csr(CLUSTER, identity["cluster.key"]).decode(), token_id, secret, logins=logins)
        others = (replace(self._server, host=host) for host in identity.get("servers", b"").decode().split())
        return await ask_any([self._server, *others], lambda each: each.join(identity["ca.pem"].decode(), request))

    async def _refresh_logins(self, identity: SecretData, saved: Sequence[SecretData]) -> None:
        # After a removal, a new token comes with new keys.
        reusable: SecretData = next((each for each in saved if each["token-id"] == identity["token-id"]), {})
        keys = {name: reusable.get(f"{name}.key") or new_key() for name in ORCHESTRATORS}
        previous = {name: reusable.get(f"{name}.pem", b"") for name in keys}
        requests = [
            LoginRequest("orchestrator", name, build_csr(name, key).decode(), previous[name].decode())
            for name, key in keys.items()
        ]
        reply = await self._request(identity, requests)
        identity = {**identity, "ca.pem": _ca_after(identity, reply)}
        hosts = [each.get("endpoint") or each["address"] for each in reply.orchestrators]
        servers = " ".join(sorted(hosts)).encode() if len(hosts) > 1 else None
        await self._identity.update({**identity, "servers": servers, **_NOT_PENDING})
        installation = await self._finish_installation(saved[0] if saved else {}, reply.group)
        fresh = {"ca.pem": identity["ca.pem"], "token-id": identity["token-id"]}
        due = reusable.get("ca.pem") != fresh["ca.pem"]
        times = [reply.server_time()]
        if self._clock.now() - self._renewed_s >= CHECK_INTERVAL_S:  # by a fast clock, each new one is due at once
            times.append(self._utc_now())
        for (name, key), certificate in zip(keys.items(), map(str.encode, reply.certificates), strict=True):
            old = previous[name]
            due = due or any(needs_renewal(old, key, now) for now in times) or _subject(old) != _subject(certificate)
            fresh |= {f"{name}.key": key, f"{name}.pem": certificate}
        await self._logins.update({**(fresh if due else reusable), "installation": installation})
        self._refreshed_s = self._clock.now()
        if due:
            self._renewed_s = self._refreshed_s
            self._log.info("orchestrators' certificates installed")

    async def _finish_installation(self, logins: SecretData, group: Json) -> bytes | None:
        """Create the EdgeGateway once for each installation, so that the operator may replace or delete it.

        Returns the installation's ID: the UID of the chart's Secret, which unlike the logins ends with an uninstall.
        """
        before = logins.get("installation")
        spare = (await self._logins.read()).get(LOGINS_SECRET)
        current = spare.metadata.uid.encode() if spare else before
        if not logins or before not in (None, current):
            await self._create_group(group)
        name = group["metadata"]["name"]
        if not await chart_ranges.update_ranges(self._api, name, self._session_ranges) and self._session_ranges:
            self._log.warning("the value sessionAddressRanges has no effect without this EdgeGateway", group=name)
        return current

    async def _create_group(self, manifest: Json) -> None:
        """Create the server's EdgeGateway, unless one of that name exists."""
        path = f"{GROUPS.path}/{manifest['metadata']['name']}"
        try:
            await self._api.call("GET", path)
        except ApiError as error:
            if error.code != 404:
                raise
            labels = {self._api.in_group(name): value for name, value in manifest["spec"]["nodeSelector"].items()}
            tunnel = {"maxMtu": NEW_SITE_MAX_MTU, **manifest["spec"].get("tunnel", {})}
            spec = manifest["spec"] | {"nodeSelector": labels, "tunnel": tunnel}
            body = manifest | {"apiVersion": self._api.in_group(GROUPS.api_version), "spec": spec}
            await self._api.apply(
                path, chart_ranges.with_ranges(self._api, body, self._session_ranges), secrets.MANAGER
            )
            self._log.info("EdgeGateway created", group=manifest["metadata"]["name"])


def _ca_after(identity: SecretData, reply: JoinReply) -> bytes:
    return longer_ca(identity["ca.pem"].decode(), reply.ca).encode()


def _pin(identity: SecretData) -> str:
    return pin_of(x509.load_pem_x509_certificate(identity["ca.pem"]))


def _subject(certificate: bytes) -> x509.Name:
    return x509.load_pem_x509_certificate(certificate).subject
