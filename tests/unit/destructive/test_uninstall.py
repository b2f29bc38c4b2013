"""An uninstall from Kubernetes waits for the agents, and deletes only bgplb's own objects and files."""

import json
import os
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs

from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.pod import NodeFiles
from orchestrator.daemons import pod_cleanup
from orchestrator.kube.api.client import ApiError
from orchestrator.kube.api.resources import GROUPS, NETWORK_GATEWAYS, PEERS, POLICIES, POOLS, ROUTES
from orchestrator.kube.api.workqueue import WorkQueue
from orchestrator.kube.inputs.source import FINALIZER
from orchestrator.kube.status.patches import Write
from orchestrator.kube.uninstall import BINDING, BINDINGS, MESSAGE, REASON, Detacher, Uninstall, revoke_orchestrators
from orchestrator.manifests.manifests import GROUP
from orchestrator.process.instance import InstanceError
from orchestrator.process.process import DONE
from tests.support.cli.fakes import InstantClock
from tests.unit.destructive.host import write

SETS, PODS = "/apis/apps/v1/namespaces/ns/daemonsets", "/api/v1/namespaces/ns/pods"
NEVER = 10**6


class Nodes:
    """An API server with one pod of each DaemonSet. Times are in seconds after the start."""

    def __init__(self, ends_s, created_s=0, cleaned_s=0, code=404):
        self.clock, self.writes = InstantClock(), []
        self._ends_s, self._created_s, self._cleaned_s, self._code = ends_s, created_s, cleaned_s, code
        self.uninstall = Uninstall(self, self.clock, "ns", 20)

    async def call(self, method, path, query=None, body=None, *, content=None):
        now_s = self.clock.now() - 1000
        if method != "GET":
            self.writes.append((now_s, method, path, query or (body, content)))
            if method == "DELETE" and path.startswith(SETS):
                self._ends_s.setdefault(path.rpartition("/")[2], now_s + 1)
            if path.endswith("/enrolment"):
                raise ApiError(self._code, "failed")
            return b"{}"
        if path == f"{SETS}/cleanup":
            return json.dumps(
                {"status": {"observedGeneration": int(now_s >= 1), "desiredNumberScheduled": int(now_s >= 1)}}
            )
        assert path == PODS
        names = query["labelSelector"].removeprefix("app.kubernetes.io/name in (bgplb-")[:-1].split(",bgplb-")
        state = {"lastState": {"terminated": {"exitCode": int(now_s < self._cleaned_s)}}}
        running = (
            x for x in names if now_s < self._ends_s.get(x, NEVER) and (x != "cleanup" or now_s >= self._created_s)
        )
        pod = {"spec": {"nodeName": "node-1"}, "status": {"containerStatuses": [state]}}
        return json.dumps({"items": [pod | {"metadata": {"name": x}} for x in running]})


def deletion(at_s, name):
    return at_s, "DELETE", f"{SETS}/{name}", {"propagationPolicy": "Background"}


def forced(at_s, name):
    return at_s, "DELETE", f"{PODS}/{name}", {"gracePeriodSeconds": "0"}


@pytest.mark.parametrize("options", [{}, {"compute": True}])
async def test_only_a_pod_that_outlasts_the_timeout_is_deleted_by_force(options):
    nodes = Nodes({"gateway": NEVER, "enrolment": 19.5})
    with capture_logs() as logs:
        await nodes.uninstall.stop(**options)
    assert [(each["node"], each["pod"]) for each in logs] == [("node-1", "gateway")]
    names = "gateway", "enrolment", *("compute", "compute-enrolment") * bool(options)
    assert nodes.writes == [*(deletion(0, name) for name in names), forced(20, "gateway")]


async def test_a_refused_deletion_forces_no_pod():
    with pytest.raises(ApiError):
        await (nodes := Nodes({}, code=403)).uninstall.stop()
    assert len(nodes.writes) == 2


@pytest.mark.parametrize(
    ("last", "ends_s", "created_s", "cleaned_s", "at_s"),
    [
        ("gateway", 7, 0, 0, 7),
        ("compute", 7, 0, 0, 7),
        ("gateway", 0, 9, 0, 1),
        ("gateway", 0, 0, 5, 5),
        ("gateway", 3, 0, NEVER, 23),
    ],
)
async def test_the_clean_up_ends_only_after_the_agents_and_its_success_on_every_node(
    last, ends_s, created_s, cleaned_s, at_s
):
    agents = dict.fromkeys(("gateway", "enrolment", "compute", "compute-enrolment"), 0)
    await (nodes := Nodes(agents | {last: ends_s}, created_s, cleaned_s)).uninstall.finish()
    assert nodes.writes == [deletion(max(at_s, created_s), "cleanup")]


@pytest.mark.parametrize("keep", [False, True])
async def test_a_clean_up_pod_on_a_dead_node_is_forced_soon(keep):
    agents = dict.fromkeys(("gateway", "enrolment", "compute", "compute-enrolment"), 0)
    await (nodes := Nodes(agents | {"cleanup": NEVER})).uninstall.finish(keep=keep)
    patch = {"spec": {"template": {"spec": {"nodeSelector": {"bgplb-cleanup": "finished"}}}}}
    emptied = 1, "PATCH", f"{SETS}/cleanup", (patch, "application/merge-patch+json")
    assert nodes.writes == [emptied if keep else deletion(1, "cleanup"), forced(3, "cleanup")]


async def test_detaching_deletes_only_pure_status_objects_and_only_our_finalizer():
    async def call(method, path, query=None, body=None, *, content=None, max_bytes=None):
        if method != "GET":
            return writes.append((method, path.split("/", 4)[-1], body, content))
        items = [{"metadata": {"name": "a", "resourceVersion": "7", "finalizers": ["theirs", FINALIZER]}}]
        items[0]["status"] = {"owner": "gw", "assigned": ["kept"], "conditions": [{"type": "Ready", "reason": "Up"}]}
        items += [{"metadata": {"name": "b", "finalizers": ["theirs"], "deletionTimestamp": "now"}}]
        is_empty = writes or path.endswith("/services")
        return json.dumps({"metadata": {"resourceVersion": "7"}, "items": [] if is_empty else items}).encode()

    writes = []
    assert await Detacher(SimpleNamespace(call=call, group=GROUP), InstantClock(), "now").run() == {}
    released = {"metadata": {"finalizers": ["theirs"], "resourceVersion": "7"}}, "application/merge-patch+json"
    ready = {"type": "Ready", "status": "Unknown", "reason": REASON, "message": MESSAGE, "lastTransitionTime": "now"}
    ready["observedGeneration"] = 0
    patches = {"a": released, "a/status": ({"status": {"owner": None, "conditions": [ready]}}, released[1])}
    kinds = POOLS, GROUPS, NETWORK_GATEWAYS, POLICIES
    assert writes == [
        *(("PATCH", f"{each.plural}/{name}", *patch) for each in kinds for name, patch in patches.items()),
        *(("DELETE", f"{each.plural}/a", None, None) for each in (PEERS, ROUTES)),
    ]


@pytest.mark.parametrize("code", [None, 404, 403])
async def test_the_orchestrators_lose_their_rights_or_the_uninstall_stops(code):
    api = AsyncMock(**{"call.side_effect": code and ApiError(code, "failed")})
    with pytest.raises(ApiError) if code == 403 else nullcontext():
        await revoke_orchestrators(api)
    api.call.assert_awaited_once_with("DELETE", f"{BINDINGS.path}/{BINDING}")


LOGIN = {f"{folder}/{name}" for folder in ("etc/bgplb", "var/lib/bgplb/pki") for name in ("ca.pem", "etcd.key")}
STATE = {f"var/lib/bgplb/{name}" for name in ("instance", "pod.json", "tunnel.key")}


@pytest.fixture
def node(host):
    """A node that a gateway pod has left. The kernel's clean-up ends with `host.code`."""

    def lock(file):
        host.record("lock")
        return os.open(write(file), os.O_RDONLY)

    node, host.code = NodeFiles(host.root), DONE
    for name in LOGIN | STATE:
        write(host.root / name)
    config = SimpleNamespace(wireguard=SimpleNamespace(private_key_file=node.state / "tunnel.key"))
    host.patch(pod_cleanup, "load", host.step("load", node.saved_config, NodeAgentConfig, result=config))
    host.patch(pod_cleanup, "cleanup", SimpleNamespace(node=host.step("clean the kernel", config, result="work")))
    host.patch(pod_cleanup, "run", lambda work: {"work": host.code}[work])
    host.patch(pod_cleanup, "lock_network", lock)
    return node


@pytest.mark.parametrize("foreign", [None, "etc/bgplb/cli.yaml", "var/lib/bgplb/pki/other"])
def test_a_purge_cleans_the_kernel_under_the_lock_before_it_deletes_the_state(host, node, foreign):
    if foreign:
        write(host.root / foreign)
    assert pod_cleanup.purge(node) == DONE
    assert host.events[0] == "lock" and host.events[-1] == "delete /run/bgplb-network.lock"
    order = "clean the kernel", *(f"delete /var/lib/bgplb/{name}" for name in ("tunnel.key", "instance", "pod.json"))
    assert host.only(*order) == list(order)
    used = {"etc/bgplb/ca.pem", "etc/bgplb/etcd.key"} if foreign == "etc/bgplb/cli.yaml" else set()
    assert host.files() == {foreign, *used} - {None} and node.state.exists() is (foreign == "var/lib/bgplb/pki/other")


def test_a_purge_whose_clean_up_fails_can_be_repeated(host, node):
    host.code = 1
    assert pod_cleanup.purge(node) == 1 and host.files() >= {*STATE, "etc/bgplb/etcd.key"}


@pytest.mark.parametrize("sign", ["node-agent.yaml", "edge-agent.yaml", "state", "running"])
def test_a_purge_leaves_an_agent_of_the_host_and_a_running_one_alone(host, node, sign):
    def held():
        raise InstanceError("an agent runs")

    if sign == "state":
        node.saved_config.unlink()
    elif sign != "running":
        write(node.certificates / sign)
    host.before("lock", held)
    before = host.files()
    with pytest.raises(InstanceError) if sign == "running" else nullcontext():
        assert pod_cleanup.purge(node) == DONE
    assert host.files() == before


async def test_a_late_deletion_spares_a_new_object_of_the_same_name():
    queue = SimpleNamespace(writes=0, _api=AsyncMock())
    await WorkQueue._send(queue, Write(PEERS, "gw", None, uid="old"))
    queue._api.call.assert_awaited_once_with("DELETE", f"{PEERS.path}/gw", body={"preconditions": {"uid": "old"}})
