"""The enroller: issues etcd client certificates to gateways and compute nodes, and creates their etcd users.

It either holds the CA key and etcd's root credentials, or relays requests to a server that does. Certificates last for
months, so failover does not depend on it.
"""

import asyncio
import base64
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Never

import msgspec
import structlog
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID
from msgspec.json import Decoder

from fsm.ports import Clock
from fsm.text import printable
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import PEERS, BasicMetadata, Json, Object, Resource
from orchestrator.manifests.manifests import GROUP
from orchestrator.pki.authority import Authority
from orchestrator.pki.extension import current_ca
from orchestrator.pki.keys import USER, InvalidRequest
from orchestrator.process.certificates import DELAYED
from orchestrator.store.port import StoreError
from orchestrator.tasks.main_loops import main_loop

REQUESTS = Resource("certificates.k8s.io/v1", "CertificateSigningRequest", "certificatesigningrequests")
SIGNER = f"{GROUP}/node-agent"
ACCOUNT = "bgplb-node"
"""The ServiceAccount of the pods that request certificates."""
NODE_CLAIM = "authentication.kubernetes.io/node-name"
USAGES = ("client auth", "digital signature")


class RequestCondition(msgspec.Struct, frozen=True):
    """A CSR condition: Approved, Denied, Failed or the enroller's own."""

    type: str = ""
    message: str = ""


class RequestSpec(msgspec.Struct, frozen=True, rename="camel"):
    """A CSR's spec: the node's request, and the requester's identity as added by the API server."""

    request: bytes = b""
    signer_name: str = ""
    username: str = ""
    usages: tuple[str, ...] = ()
    extra: Mapping[str, tuple[str, ...]] = {}


class RequestStatus(msgspec.Struct, frozen=True):
    """A CSR's status: its conditions and the issued certificate."""

    certificate: bytes = b""
    conditions: tuple[RequestCondition, ...] = ()


class Request(msgspec.Struct, frozen=True):
    """A CertificateSigningRequest."""

    metadata: BasicMetadata = BasicMetadata()
    spec: RequestSpec = RequestSpec()
    status: RequestStatus = RequestStatus()

    def has_condition(self, kind: str) -> bool:
        """Whether the request has a condition of this type: `Approved`, `Denied` or `Failed`."""
        return any(each.type == kind for each in self.status.conditions)


def validate_request(request: Request, namespace: str) -> tuple[str, x509.CertificateSigningRequest]:
    """Return the node's name and the parsed CSR. Raises InvalidRequest.

    A pod's token names the node it runs on, and the API server copies that name into every CSR made with the token. A
    node therefore cannot request another node's certificate (docs/design/decisions/0042). The CA that signs them is not
    the cluster's, which would let every Kubernetes user authenticate to etcd.
    """
    spec = request.spec
    account = f"system:serviceaccount:{namespace}:{ACCOUNT}"
    if spec.username != account:
        raise InvalidRequest(f"the requester must be {account}, not {spec.username}")
    nodes = spec.extra.get(NODE_CLAIM, ())
    if len(nodes) != 1:
        raise InvalidRequest("the requester's token must be bound to a pod on a node")
    if set(spec.usages) != set(USAGES):
        raise InvalidRequest(f"spec.usages: must be {', '.join(USAGES)}")
    try:
        csr = x509.load_pem_x509_csr(spec.request)
        signed, key, extensions = csr.is_signature_valid, csr.public_key(), len(csr.extensions)
    except ValueError, UnsupportedAlgorithm, x509.DuplicateExtension, x509.InvalidVersion:
        raise InvalidRequest("spec.request: must be a request in PEM format") from None
    if not signed:
        raise InvalidRequest("spec.request: must be signed with its own key")
    if extensions or not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name != "secp256r1":
        raise InvalidRequest("spec.request: must have a P-256 key and no extensions")
    node = nodes[0]
    if [(part.oid, part.value) for part in csr.subject] != [(NameOID.COMMON_NAME, USER + node)]:
        raise InvalidRequest(f"spec.request: the subject must be CN={USER}{node}, since its token is from node {node}")
    return node, csr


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
