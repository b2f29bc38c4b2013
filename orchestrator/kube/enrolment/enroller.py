"""The enroller: issues etcd client certificates to gateways and compute nodes, and creates their etcd users.

It either holds the CA key and etcd's root credentials, or relays requests to a server that does. Certificates last for
months, so failover does not depend on it.
"""

import asyncio
import base64
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from typing import Never

import structlog
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.json import Decoder

from fsm.ports import Clock
from fsm.text import printable
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import PEERS, Json, Object
from orchestrator.kube.enrolment.identity import REQUESTS, SIGNER, Request, validate_request
from orchestrator.pki.authority import Authority
from orchestrator.pki.extension import current_ca
from orchestrator.pki.keys import InvalidRequest
from orchestrator.process.certificates import DELAYED
from orchestrator.store.port import StoreError
from orchestrator.tasks.main_loops import main_loop

RETRY_S = 5.0
"""The retry delay after an error from the API server, etcd or the server."""

Issue = Callable[[str, x509.CertificateSigningRequest], Awaitable[bytes]]
"""Creates a node's etcd user; returns its certificate, then the CA's. Raises ApiError, TemporaryFailure, StoreError."""


class TemporaryFailure(Exception):
    """The server is unreachable or refuses; the request stays pending."""


class Approver:
    """Answers the CertificateSigningRequests of gateway nodes with etcd client certificates.

    A node counts as a gateway if it has a TunnelPeer object, which shows that an EdgeGateway selects it. The
    `compute_nodes` need none. A certificate gives a node only its own keys in etcd, and does not make it a gateway.
    """

    def __init__(self, api: Api, clock: Clock, issue: Issue, namespace: str, compute_nodes: Iterable[str] = ()) -> None:
        """`namespace` is where the nodes' enrolment pods run."""
        self._api, self._clock, self._issue, self._namespace = api, clock, issue, namespace
        self._compute_nodes = frozenset(compute_nodes)
        self._wake = asyncio.Event()
        selector = f"spec.signerName={api.in_group(SIGNER)}"
        self._requests = Informer(api, REQUESTS, Decoder(Request).decode, clock, self._changed, selector=selector)
        self._peers = Informer(api, PEERS, Decoder(Object).decode, clock, self._changed)
        self._log = structlog.get_logger()

    def _changed(self, _before: object, _now: object) -> None:
        self._wake.set()

    async def run(self) -> Never:
        """Process certificate requests until cancelled."""
        failed: dict[str, str] = {}
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._requests.run())
            tasks.create_task(self._peers.run())
            while True:
                await self._wake.wait()
                self._wake.clear()
                before, failed = failed, {}
                for request in list(self._pending()):
                    try:
                        await self._process(request)
                    except (ApiError, TemporaryFailure, StoreError) as error:
                        name = request.metadata.name
                        failed[name] = str(error)
                        if before.get(name) != failed[name]:
                            self._log.warning("enrolment failed; retrying", request=name, error=str(error))
                            await self._explain_delay(name, failed[name])
                if failed:
                    self._wake.set()
                    await self._clock.sleep(RETRY_S)

    def _pending(self) -> Iterator[Request]:
        for request in self._requests.objects.values():
            if not (request.status.certificate or request.has_condition("Denied") or request.has_condition("Failed")):
                yield request

    @main_loop()
    async def _process(self, request: Request) -> None:
        name = request.metadata.name
        try:
            node, csr = validate_request(request, self._namespace)
            gateways = (peer.spec.get("nodeName") for peer in self._peers.objects.values())
            if node not in self._compute_nodes and node not in gateways:
                return  # leave it pending until an EdgeGateway selects the node
            if self._is_superseded(request, node):
                raise InvalidRequest(f"node {node} has made a newer request")
        except InvalidRequest as error:
            self._log.warning("denied", request=name, why=str(error))
            if not request.has_condition("Approved"):
                await self._set_condition(name, "Denied", "Unfit", str(error))
            return
        certificate = base64.b64encode(await self._issue(node, csr)).decode()
        if not request.has_condition("Approved"):
            await self._set_condition(name, "Approved", "NodeProven", f"its token is from node {node}")
        await self._patch(f"{name}/status", {"certificate": certificate})
        self._log.info("enrolled", node=node, request=name)

    def _is_superseded(self, request: Request, node: str) -> bool:
        """Whether the node has asked again. Issuing for the key it had before a reinstallation would lock it out."""
        for other in self._requests.objects.values():
            if other.metadata.creation_timestamp > request.metadata.creation_timestamp:
                with suppress(InvalidRequest):
                    if validate_request(other, self._namespace)[0] == node:
                        return True
        return False

    async def _explain_delay(self, name: str, error: str) -> None:
        """Give the node the cause, which its agent reports if the failure lasts."""
        condition = {"type": DELAYED, "status": "True", "reason": "Retrying", "message": printable(error)}
        with suppress(ApiError):
            await self._patch(f"{name}/status", {"conditions": [condition]})

    async def _set_condition(self, name: str, kind: str, reason: str, message: str) -> None:
        condition = {"type": kind, "status": "True", "reason": reason, "message": message}
        await self._patch(f"{name}/approval", {"conditions": [condition]})

    async def _patch(self, subpath: str, status: Json) -> None:
        path, content = f"{REQUESTS.path}/{subpath}", "application/merge-patch+json"
        self._requests.update(await self._api.call("PATCH", path, body={"status": status}, content=content))


class Enroller(Approver):
    """An approver that signs with the CA's key. `admit` creates a node's etcd user."""

    def __init__(
        self,
        api: Api,
        clock: Clock,
        authority: Authority,
        admit: Callable[[str], Awaitable[None]],
        now: Callable[[], datetime],
        namespace: str,
        compute_nodes: Iterable[str] = (),
    ) -> None:
        async def issue(node: str, csr: x509.CertificateSigningRequest) -> bytes:
            await admit(node)
            chain = authority.sign(csr, now()), current_ca(authority, now()).encode()
            return b"".join(x509.load_pem_x509_certificate(each).public_bytes(Encoding.PEM) for each in chain)

        super().__init__(api, clock, issue, namespace, compute_nodes)
