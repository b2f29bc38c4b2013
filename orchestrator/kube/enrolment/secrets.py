"""Keeps the enroller's keys where a deployment tool cannot destroy them, and reports those that it cannot restore.

The enroller creates its own Secrets, which no tool tracks. It also fills a spare of each, which the chart declares
empty. Each is repaired from the other.

The enroller has no login for etcd. So it writes a ConfigMap, which exists only while there is a problem. The
orchestrators mount it for `bgplb status`, and `bgplb doctor --kubeconfig` reads it also if none of them can start.
"""

import base64
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

import msgspec
import structlog
from cryptography import x509

from dataplane import nesting
from fsm.ports import Clock
from fsm.records.host import HostWarning
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import BasicMetadata, Resource
from orchestrator.pki.keys import InvalidRequest, load_key

SECRETS = Resource("v1", "Secret", "secrets")
MANAGER = "bgplb-enroller"
LABELS = {"app.kubernetes.io/managed-by": MANAGER}
"""None of the chart's labels, by which `kubectl apply --prune` selects."""

Entries = Mapping[str, bytes]


class Secret(msgspec.Struct, frozen=True):
    """A Secret. One that does not exist has no UID."""

    metadata: BasicMetadata = BasicMetadata()
    data: dict[str, bytes] = {}


class Layout(NamedTuple):
    """The names of a Secret and its spare, and the entries that they need."""

    name: str
    spare: str
    required: tuple[str, ...]

    def is_intact(self, data: Entries) -> bool:
        """Whether all required entries are present and readable."""
        try:
            for entry in self.required:
                data[entry].decode("ascii")
                if entry.endswith(".key"):
                    load_key(data[entry])
                elif entry.endswith(".pem"):
                    x509.load_pem_x509_certificate(data[entry])
        except KeyError, ValueError, InvalidRequest:
            return False
        return True


IDENTITY = Layout("cluster-key", "cluster", ("ca.pem", "token-id", "cluster.key"))
LOGINS = Layout(
    "orchestrator-keys",
    "orchestrator-logins",
    ("ca.pem", "token-id", *(f"orch-{number}.{kind}" for number in (1, 2, 3) for kind in ("pem", "key"))),
)
_decode = msgspec.json.Decoder(Secret).decode


class KeptSecret:
    """One set of keys in a Secret, in its spare and in memory. Methods raise ApiError."""

    def __init__(self, api: Api, namespace: str, layout: Layout) -> None:
        self._api = api
        self._resource = SECRETS.in_namespace(namespace)
        self._layout = layout
        self._remembered: Entries = {}

    def informers(self, clock: Clock, on_change: Callable[[], None]) -> list[Informer[Secret]]:
        """Return one for each Secret, because RBAC allows a watch only by name."""
        return [
            Informer(
                self._api, self._resource, _decode, clock, lambda *_: on_change(), selector=f"metadata.name={name}"
            )
            for name in (self._layout.name, self._layout.spare)
        ]

    async def read(self) -> dict[str, Secret]:
        """Return the Secrets that the enroller can write, by name and its own first.

        A missing spare is left to the deployment tool: Helm refuses to install over an object that it did not create.
        """
        own = self._layout.name
        found = {}
        for name in (own, self._layout.spare):
            try:
                found[name] = _decode(await self._api.call("GET", f"{self._resource.path}/{name}"))
            except ApiError as error:
                if error.code != 404:
                    raise
                if name == own:
                    found[name] = Secret()
        return found

    def versions(self, stored: Mapping[str, Secret]) -> list[Entries]:
        """Return the distinct intact copies. The spare precedes its original, as it is written last."""
        distinct: list[Entries] = []
        for data in (self._remembered, *(stored[name].data for name in reversed(list(stored)))):
            if data not in distinct and self._layout.is_intact(data):
                distinct.append(data)
        return distinct

    async def restore(self) -> list[Entries]:
        """Repair a lost or damaged Secret from any intact copy, and return the `versions`."""
        stored = await self.read()
        if versions := self.versions(stored):
            self._remembered = versions[0]
            for name, secret in stored.items():
                if not self._layout.is_intact(secret.data):
                    await self._write(name, secret, versions[0])
                    structlog.get_logger().info("Secret restored", secret=name)
        return versions

    async def update(self, changes: Mapping[str, bytes | None]) -> None:
        """Set entries in each copy that differs, in one step for each; None removes one."""
        if self._layout.is_intact(entries := {key: value for key, value in changes.items() if value is not None}):
            self._remembered = entries
        for name, secret in (await self.read()).items():
            if any(secret.data.get(key) != value for key, value in changes.items()):
                await self._write(name, secret, changes)

    async def _write(self, name: str, before: Secret, changes: Mapping[str, bytes | None]) -> None:
        path = f"{self._resource.path}/{name}"
        if not before.metadata.uid:  # by server-side apply, for which RBAC can limit a creation to one name
            empty = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "labels": LABELS}}
            await self._api.apply(path, empty | {"type": "Opaque"}, MANAGER)
        data = {key: None if value is None else base64.b64encode(value).decode() for key, value in changes.items()}
        await self._api.call("PATCH", path, body={"data": data}, content="application/merge-patch+json")


REPORT_NAME = "enroller-warnings"
REPORT_ENTRY = "warnings.json"
LOST_KEY = f"the Secret {IDENTITY.name} has no key, so no certificate is issued or renewed"
LOST_KEY_FIX = (
    "restore it from a backup; or run 'bgplb cluster remove' and 'bgplb token create' on the server,"
    " and set the chart's value `token` (docs/guides/gitops.md)"
)


class _ConfigMap(msgspec.Struct):
    data: dict[str, str] = {}


def _report_path(namespace: str) -> str:
    return f"{Resource('v1', 'ConfigMap', 'configmaps', namespace).path}/{REPORT_NAME}"


def logs_hint(namespace: str) -> str:
    return f"'kubectl logs -n {namespace} deployment/enroller' says more"


async def publish_report(api: Api, namespace: str, warning: HostWarning | None) -> None:
    """Set or clear the enroller's warning. Raises ApiError."""
    try:
        if warning is None:
            await api.call("DELETE", _report_path(namespace))
        else:
            head = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": REPORT_NAME, "labels": LABELS}}
            await api.apply(
                _report_path(namespace),
                head | {"data": {REPORT_ENTRY: msgspec.json.encode([warning]).decode()}},
                MANAGER,
            )
    except ApiError as error:
        if error.code != 404:  # there was nothing to clear
            raise


async def published_report(api: Api, namespace: str) -> list[HostWarning]:
    """Return the enroller's warnings, if they can be read."""
    with suppress(ApiError, msgspec.DecodeError):
        found = nesting.decode(await api.call("GET", _report_path(namespace)), _ConfigMap)
        return nesting.decode(found.data.get(REPORT_ENTRY, "").encode(), list[HostWarning])
    return []
