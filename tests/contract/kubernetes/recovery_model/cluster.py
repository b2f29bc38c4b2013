"""The cluster's side: a control plane that can lose its data, the orchestrator's link to it, and a watch of it all."""

import asyncio
import json
import shutil
from contextlib import closing, suppress
from urllib.parse import urlsplit

from orchestrator.kube.api.client import ApiError
from tests.contract.kubernetes.chart import objects
from tests.contract.kubernetes.recovery_model.manifests import RESOURCES, VPC, of_kind
from tests.support.kubernetes.cluster import ControlPlane

ACCOUNT = "system:serviceaccount:bgplb-system:bgplb-orchestrator"


class Cluster(ControlPlane):
    def install(self):
        """Install the CRDs, roles and admission policies of both charts."""
        namespace = {"apiVersion": "v1", "kind": "Namespace"}
        self.install_crds()
        self.install_metallb()
        self.apply(
            namespace | {"metadata": {"name": "bgplb-system"}},
            namespace | {"metadata": {"name": "default", "labels": {f"vpc.networking.example.net/{VPC}": ""}}},
            *(each for each in objects() if "AdmissionPolicy" in each["kind"] or "Role" in each["kind"]),
        )

    def save_snapshot(self):
        shutil.rmtree(self.folder / "snapshot", ignore_errors=True)
        self._etcd.freeze(0)
        shutil.copytree(self.folder / "m0", self.folder / "snapshot", ignore=shutil.ignore_patterns("*.tmp"))
        self._etcd.thaw(0)

    def lose_data(self, *, to_snapshot):
        """Start the API server again, on the snapshot or on an empty etcd."""
        self.kill()
        self._etcd.kill(0)
        self._etcd.wipe(0)
        if to_snapshot:
            shutil.copytree(self.folder / "snapshot", self.folder / "m0")
        self.start()
        if not to_snapshot:
            self.install()


class Link:
    """A TCP relay through which the orchestrator reaches the API server, with the rights of its account."""

    def __init__(self, cluster):
        self._cluster, self._connections, self.is_up = cluster, set(), True
        self.kubeconfig = cluster.folder / "link.kubeconfig"

    async def open(self):
        self._listener = await asyncio.start_server(self._relay, "127.0.0.1", 0)
        url = f"https://127.0.0.1:{self._listener.sockets[0].getsockname()[1]}"
        self.kubeconfig.write_text(self._cluster.kubeconfig(ACCOUNT).read_text().replace(self._cluster.url, url))

    async def _relay(self, reader, writer):
        self._connections.add(writer)
        with closing(writer), suppress(OSError):
            if self.is_up:
                replies, requests = await asyncio.open_connection("127.0.0.1", urlsplit(self._cluster.url).port)
                await asyncio.gather(_copy(reader, requests), _copy(replies, writer))
        self._connections.discard(writer)

    def cut(self):
        self.is_up = False
        for writer in self._connections:
            writer.transport.abort()

    def close(self):
        self.cut()
        self._listener.close()


async def _copy(reader, writer):
    with closing(writer), suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


class Watch:
    """Calls `on_event(ref, old, new)` for every version of every object. It shares no code with the informer."""

    def __init__(self, api, on_event):
        self._api, self._on_event, self._tasks = api, on_event, []
        self.objects, self._versions = {}, {}

    async def start(self):
        """Report how the objects differ from `objects`, and follow them."""
        for kind, resource in RESOURCES.items():
            page = json.loads(await self._api.call("GET", resource.path))
            listed = {f"{kind}/{each['metadata']['name']}": each for each in page["items"]}
            for ref in of_kind(kind, {*listed, *self.objects} - {"service/kubernetes"}):
                self._update(ref, listed.get(ref))
            self._versions[kind] = int(page["metadata"]["resourceVersion"])
            self._tasks.append(asyncio.create_task(self._follow(kind)))

    async def _follow(self, kind):
        while True:
            query, rest = {"watch": "true", "resourceVersion": str(self._versions[kind])}, b""
            try:
                async with self._api.open("GET", RESOURCES[kind].path, query, idle_timeout_s=7200) as chunks:
                    async for chunk in chunks:
                        *lines, rest = (rest + chunk).split(b"\n")
                        for line in lines:
                            self._on_frame(kind, json.loads(line))
            except ApiError as error:
                if error.code != 429:  # the server is still filling its cache
                    raise
            await asyncio.sleep(0.1)

    def _on_frame(self, kind, frame):
        assert frame["type"] != "ERROR", f"the history has a gap: {frame}"
        metadata = frame["object"]["metadata"]
        self._versions[kind] = int(metadata["resourceVersion"])
        if metadata["name"] != "kubernetes":
            self._update(f"{kind}/{metadata['name']}", None if frame["type"] == "DELETED" else frame["object"])

    def _update(self, ref, new):
        old = self.objects.pop(ref, None)
        if new is not None:
            self.objects[ref] = new
        self._on_event(ref, old, new)

    def has_reached(self, versions):
        for task in filter(asyncio.Task.done, self._tasks):
            task.result()
        return all(self._versions[kind] >= version for kind, version in versions.items())

    async def stop(self):
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
