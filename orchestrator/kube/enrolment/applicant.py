"""Obtains and renews a node's etcd client certificate. The private key never leaves the node."""

import base64
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Never

import msgspec
import structlog

from fsm.ports import Clock
from orchestrator.daemon import state_file
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.enrolment.identity import REQUESTS, SIGNER, USAGES, Request
from orchestrator.pki.authority import LIFETIME
from orchestrator.pki.keys import USER, InvalidRequest, needs_renewal, new_key, node_csr
from orchestrator.store._main_loops import main_loop

POLL_INTERVAL_S = 2.0
CHECK_INTERVAL_S = 10.0
"""Short, because an ending gateway pod removes the certificate, also if the node is labelled again at once."""
MAX_BACKOFF_S = 60.0
_MIN_AGE_S, _MAX_AGE_S = 3600.0, 86_400.0
"""Bounds on the time between renewals that hold even if this node's or the signer's clock is wrong."""
PEM_END = b"-----END CERTIFICATE-----\n"
_decode = msgspec.json.Decoder(Request).decode


class Enrolment:
    """Maintains etcd.key, etcd.pem and ca.pem in the directory from which the node agent reads them."""

    def __init__(self, api: Api, clock: Clock, node: str, folder: Path, now: Callable[[], datetime]) -> None:
        self._api, self._clock, self._node, self._now = api, clock, node, now
        self._key, self._certificate, self._ca = (folder / name for name in ("etcd.key", "etcd.pem", "ca.pem"))
        self._log = structlog.get_logger()
        self._renewed_s = clock.now()
        self._due_on_arrival: tuple[bytes, bytes] | None = None

    async def run(self, at_start: bool = False) -> Never:
        """Request a certificate whenever it is missing or due for renewal, and once `at_start`, until cancelled."""
        while True:
            wait_s = POLL_INTERVAL_S
            while at_start or self._is_due():
                try:
                    await self._renew()
                    at_start = False
                except (ApiError, InvalidRequest) as error:
                    self._log.warning("no certificate yet", error=str(error))
                    await self._clock.sleep(wait_s)
                    wait_s = min(2 * wait_s, MAX_BACKOFF_S)
            await self._clock.sleep(CHECK_INTERVAL_S)

    def _is_due(self) -> bool:
        pair = state_file.read(self._certificate) or b"", state_file.read(self._key) or b""
        age_s = self._clock.now() - self._renewed_s
        if pair == self._due_on_arrival and age_s < _MIN_AGE_S:
            return False
        return age_s >= _MAX_AGE_S or needs_renewal(*pair, self._now())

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
        while not request.status.certificate:
            if request.has_condition("Denied") or request.has_condition("Failed"):
                raise InvalidRequest("; ".join(each.message for each in request.status.conditions))
            await self._clock.sleep(POLL_INTERVAL_S)
            request = _decode(await self._api.call("GET", f"{REQUESTS.path}/{request.metadata.name}"))
        own, end, ca = request.status.certificate.partition(PEM_END)
        state_file.write(self._ca, ca)
        state_file.write(self._certificate, own + end)
        self._renewed_s = self._clock.now()
        self._due_on_arrival = (own + end, key) if needs_renewal(own + end, key, self._now()) else None
        self._log.info("certificate installed", file=str(self._certificate))
