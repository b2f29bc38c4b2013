"""An informer for NetworkPolicies. Those that admit clients by address may refuse an edge's Service probe."""

from collections.abc import Callable
from zlib import crc32

import msgspec

from fsm.ports import Clock
from orchestrator.kube.api.client import Api
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import BasicMetadata, Resource

NETWORK_POLICIES = Resource("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies")


class Policy(msgspec.Struct, frozen=True, gc=False):
    """A NetworkPolicy, reduced to a hash of its version if it tells outside addresses apart, or else 0."""

    metadata: BasicMetadata
    checksum: int
    version: int = 0
    """The same hash, for any policy."""


class _Block(msgspec.Struct, frozen=True):
    cidr: str = "/0"
    excluded: list[str] = msgspec.field(name="except", default=[])


class _Peer(msgspec.Struct, rename="camel", frozen=True):
    ip_block: _Block = _Block()


class _Rule(msgspec.Struct, frozen=True):
    peers: list[_Peer] = msgspec.field(name="from", default=[])


class _Spec(msgspec.Struct, frozen=True):
    ingress: list[_Rule] = []


class _RawPolicy(msgspec.Struct, frozen=True):
    metadata: BasicMetadata = BasicMetadata()
    spec: _Spec = _Spec()


def read_policy(data: bytes | msgspec.Raw) -> Policy:
    """Parse a NetworkPolicy from the API server's JSON. Raises msgspec.MsgspecError."""
    raw = msgspec.json.decode(data, type=_RawPolicy)
    blocks = (peer.ip_block for rule in raw.spec.ingress for peer in rule.peers)
    filters = any(block.excluded or not block.cidr.endswith("/0") for block in blocks)
    version = crc32(f"{raw.metadata.uid} {raw.metadata.generation}".encode())
    return Policy(raw.metadata, version if filters else 0, version)


class SourcePolicies:
    """`checksums` has one hash for each namespace with such policies. It is empty if they may not be listed.

    The hash covers the namespace's other policies too, because one of those may be what admits the probe.
    """

    def __init__(self, api: Api, clock: Clock, changed: Callable[[str], None]) -> None:
        self._changed = changed
        self.checksums: dict[str, int] = {}
        self.namespaces: dict[str, int] = {}
        """The hash of each namespace that has any policy."""
        self._filters: dict[str, int] = {}
        self.informer = Informer(api, NETWORK_POLICIES, read_policy, clock, self._on_policy)

    def _on_policy(self, old: Policy | None, new: Policy | None) -> None:
        # After a restore of the cluster, the same generation can have another spec.
        unchanged = old and new and (old.version, old.checksum) == (new.version, new.checksum)
        if (policy := new or old) is None or unchanged:
            return
        namespace = policy.metadata.namespace
        for each in filter(None, (old, new)):
            _toggle(self.namespaces, namespace, each.version)
            _toggle(self._filters, namespace, each.checksum)
        self.checksums.pop(namespace, None)
        if namespace in self._filters:
            self.checksums[namespace] = self.namespaces.get(namespace, 1)
        self._changed(namespace)


def _toggle(hashes: dict[str, int], namespace: str, value: int) -> None:
    if combined := hashes.pop(namespace, 0) ^ value:
        hashes[namespace] = combined
