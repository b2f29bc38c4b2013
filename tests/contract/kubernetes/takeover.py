"""A cluster whose pools belong to MetalLB at first."""

from contextlib import asynccontextmanager

import pytest

from orchestrator.kube.api.resources import GROUPS
from orchestrator.kube.services.service import METALLB_ANNOTATION
from tests.contract.kubernetes.operators import running_operator
from tests.contract.kubernetes.recovery_model.cluster import ACCOUNT, Cluster, Watch
from tests.contract.kubernetes.recovery_model.manifests import addresses_of, kind_of
from tests.support.kubernetes.generated_services import manifest
from tests.support.kubernetes.kubectl import GROUP, METALLB, OURS, address, delete_all_objects

FORCED = "networking.example.net/delete-in-use"


@pytest.fixture(scope="module")
def cluster():
    made = Cluster()
    try:
        made.start()
        made.install()
        made.start_metallb()
        yield made
    finally:
        made.close()


@pytest.fixture
async def operator(cluster, tmp_path, monkeypatch):
    """The orchestrator has only the rights of its account."""
    async with running_operator(cluster.kubeconfig(), tmp_path, monkeypatch) as made:
        await made.apply(GROUPS, "group", GROUP)
        await made.orchestrators.start("orch-1", kubernetes={"kubeconfig": str(cluster.kubeconfig(ACCOUNT))})
        yield made
    cluster.kubectl("delete", f"--raw={OURS.path}?fieldSelector=metadata.name!=kubernetes")
    cluster.run("annotate", "--overwrite", "eip", "--all", f"{FORCED}=yes")
    await delete_all_objects(cluster.kubeconfig())
    cluster.run("annotate", "--overwrite", "ipaddresspools", "--all", "--namespace=metallb-system", f"{FORCED}=yes")
    cluster.kubectl("delete", "ipaddresspools,l2advertisements,bgpadvertisements", "--all", "-nmetallb-system")


async def create(operator, name, notes=None, policy="SingleStack", families="", **spec):
    """Apply a Service that knows nothing of bgplb, and return its addresses."""
    body = manifest(name, "", policy, families)
    body["metadata"]["annotations"], body["spec"] = notes or {}, body["spec"] | spec
    await operator.api.apply(f"{OURS.path}/{name}", body, "kubectl")
    return address(await operator.until(OURS, name, address, f"{name} has an address"))


@asynccontextmanager
async def address_changes(operator):
    """Yield the list of all later versions of Services in which one that had addresses has others, or none."""
    changes = []

    def on_event(ref, old, new):
        if kind_of(ref) == "service" and new is not None and addresses_of(old) not in (set(), addresses_of(new)):
            changes.append((ref, addresses_of(old), addresses_of(new)))

    watch = Watch(operator.api, on_event)
    await watch.start()
    try:
        yield changes
        # MetalLB works in order, so it has judged every Service once it has served a new one.
        await operator.apply(METALLB, "last", {"addresses": ["10.9.9.9/32"], "autoAssign": False})
        await create(operator, "last", {METALLB_ANNOTATION: "last"})
        watch.has_reached({})
    finally:
        await watch.stop()
