"""Obtains and renews a node's etcd client certificate. The private key never leaves the node."""

import base64
import math
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Never

import msgspec
import structlog

from fsm.backoff import Backoff
from fsm.ports import Clock
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.enrolment.enroller import REQUESTS, SIGNER, USAGES, Request
from orchestrator.pki.authority import LIFETIME
from orchestrator.pki.extension import outlasts
from orchestrator.pki.keys import USER, InvalidRequest, expiry_of, needs_renewal, new_key, node_csr
from orchestrator.process import state_file
from orchestrator.process.certificates import DELAYED
from orchestrator.process.renewal_state import RenewalState
from orchestrator.tasks.main_loops import main_loop

POLL_INTERVAL_S = 2.0
CHECK_INTERVAL_S = 10.0
"""Short, because an ending gateway pod removes the certificate, also if the node is labelled again at once."""
RETRY_S = Backoff(POLL_INTERVAL_S, 60.0)
_MIN_AGE_S, _MAX_AGE_S = 3600.0, 86_400.0
"""Bounds on the time between renewals that hold even if this node's or the signer's clock is wrong."""
_PATIENCE_S, _RECORD_INTERVAL_S = 60.0, 300.0
"""When a pending request counts as a failure, and how often a lasting failure is written to the disk."""
_UNANSWERED = "its request is not answered: the enroller does not run, or no EdgeGateway selects the node"
PEM_END = b"-----END CERTIFICATE-----\n"
_decode = msgspec.json.Decoder(Request).decode


class Enrolment:
    """Maintains etcd.key, etcd.pem and ca.pem in the directory from which the node agent reads them."""

    def __init__(self, api: Api, clock: Clock, node: str, folder: Path, now: Callable[[], datetime]) -> None:
        self._api, self._clock, self._node, self._now = api, clock, node, now
        self._key, self._certificate, self._ca = (folder / name for name in ("etcd.key", "etcd.pem", "ca.pem"))
        self._log = structlog.get_logger()
        self._folder = folder
        self._renewed_s, self._recorded_s = clock.now(), -math.inf
        self._due_on_arrival: tuple[bytes, bytes] | None = None

    async def run(self, at_start: bool = False) -> Never:
        """Request a certificate whenever it is missing or due for renewal, and once `at_start`, until cancelled."""
        at_start = at_start or bool(RenewalState.read(self._folder).error)
        while True:
            wait_s = RETRY_S.first
            while at_start or self._is_due():
                try:
                    await self._renew()
                    at_start = False
                except (ApiError, InvalidRequest) as error:
                    self._log.warning("no certificate yet", error=str(error))
                    self._record_failure(f"the Kubernetes API: {error}" if isinstance(error, ApiError) else str(error))
                    await self._clock.sleep(wait_s)
                    wait_s = RETRY_S.after(wait_s)
            await self._clock.sleep(CHECK_INTERVAL_S)

    def _is_due(self) -> bool:
        pair = state_file.read(self._certificate) or b"", state_file.read(self._key) or b""
        age_s = self._clock.now() - self._renewed_s
        if pair == self._due_on_arrival and age_s < _MIN_AGE_S:
            return False
        return age_s >= _MAX_AGE_S or needs_renewal(*pair, self._now())

    def _record_failure(self, error: str) -> None:
        if self._clock.now() - self._recorded_s >= _RECORD_INTERVAL_S:
            self._recorded_s = self._clock.now()
            state = RenewalState.read(self._folder)
            state.record_failure(error, int(self._now().timestamp()))
            self._save(state)

    def _save(self, state: RenewalState) -> None:
        """Leave `state` for the agent's warnings. Without a certificate there is no agent to read it."""
        with suppress(OSError, ValueError):  # the agent then warns once renewal is overdue
            if state != RenewalState():
                state.certificate_ends_s = int(expiry_of(self._certificate.read_text()).timestamp())
            state.save(self._folder)

    @main_loop()
    async def _renew(self) -> None:
        """Submit a CSR, wait for the certificate and save it. Raises ApiError, or InvalidRequest if it is denied."""
        key = state_file.read(self._key)
        if key is None:
            key = new_key()
            state_file.write(self._key, key)
        spec = {
            "signerName": self._api.in_group(SIGNER),
            "request": base64.b64encode(node_csr(self._node, key, backdate=True)).decode(),
            "usages": USAGES,
            "expirationSeconds": int(LIFETIME.total_seconds()),
        }
        kind = {"apiVersion": REQUESTS.api_version, "kind": REQUESTS.kind}
        body = {**kind, "metadata": {"generateName": f"{USER}{self._node}-"}, "spec": spec}
        request = _decode(await self._api.call("POST", REQUESTS.path, body=body))
        self._log.info("certificate requested", request=request.metadata.name)
        requested_s = self._clock.now()
        while not request.status.certificate:
            if request.has_condition("Denied") or request.has_condition("Failed"):
                raise InvalidRequest("; ".join(each.message for each in request.status.conditions))
            if self._clock.now() - requested_s >= _PATIENCE_S:
                causes = (f"the enroller: {x.message}" for x in request.status.conditions if x.type == DELAYED)
                self._record_failure(next(causes, _UNANSWERED))
            await self._clock.sleep(POLL_INTERVAL_S)
            request = _decode(await self._api.call("GET", f"{REQUESTS.path}/{request.metadata.name}"))
        self._install(request.status.certificate, key)

    def _install(self, chain: bytes, key: bytes) -> None:
        """Save the CA's certificate and the node's. Raises InvalidRequest if that is unreadable."""
        own, end, ca = chain.partition(PEM_END)
        certificate, old = own + end, state_file.read(self._certificate) or b""
        try:
            signed_at = expiry_of(certificate.decode()) - LIFETIME
        except ValueError:
            raise InvalidRequest("the enroller's answer is not a certificate") from None
        state_file.write(self._ca, ca)
        if outlasts(old, certificate, ca):  # the signer's clock is behind, or once was ahead
            certificate = old
            self._log.info("certificate kept, because the new one ends earlier", file=str(self._certificate))
        else:
            state_file.write(self._certificate, certificate)
            self._log.info("certificate installed", file=str(self._certificate))
        self._renewed_s, self._recorded_s = self._clock.now(), -math.inf
        self._due_on_arrival = (certificate, key) if needs_renewal(certificate, key, self._now()) else None
        self._save(RenewalState(clock_ahead_days=int((self._now() - signed_at) / timedelta(days=1))))
