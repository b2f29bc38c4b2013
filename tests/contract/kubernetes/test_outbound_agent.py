"""The outbound agent, with the chart's rights on a real API server, holds a new pod until it is steered."""

import asyncio
from unittest.mock import AsyncMock, call

import pytest

from dataplane.nft.pod_outbound import Hold
from orchestrator.daemons.pod_outbound import OutboundAgent
from orchestrator.kube.api.client import Api
from orchestrator.kube.services.service import OUTBOUND_ANNOTATION
from orchestrator.process.clock import BootClock
from tests.contract.kubernetes.chart import objects
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

NAMESPACE, ADDRESS = "outbound-agent", "10.244.1.5"


def item(kind, name, spec, **metadata):
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "namespace": NAMESPACE, **metadata}, **spec}


def pod(app, node):
    spec = {"nodeName": node, "containers": [{"name": "c", "image": "none"}], "automountServiceAccountToken": False}
    return item("Pod", f"{app}-{node}", {"spec": spec}, labels={"app": app})


@pytest.fixture
def cluster(accounts):
    chart = objects("--set=nodes=true,outboundServices.enabled=true")
    own = [each for each in chart if each["metadata"]["name"] in ("outbound", "bgplb-outbound")]
    accounts.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})
    accounts.apply(*own, item("ServiceAccount", "default", {}))
    yield accounts
    accounts.kubectl("delete", "clusterroles,clusterrolebindings", "bgplb-outbound")
    accounts.kubectl("delete", "--namespace=bgplb-nodes", "daemonset/outbound")
    accounts.kubectl("delete", f"--namespace={NAMESPACE}", "services,pods", "--all", "--force")


async def test_the_hold_follows_the_pods_of_the_agents_node(cluster):
    api, stop = Api(cluster.account_kubeconfig("bgplb-nodes", "bgplb-outbound")), asyncio.Event()
    worker = AsyncMock(**{"apply.return_value": [], "steered_by_gateway.return_value": set()})
    agent = OutboundAgent(api, BootClock(), "here", worker)
    running = asyncio.create_task(agent.run(stop))

    async def reaches(hold):
        await eventually(lambda: worker.apply.call_args == call([], hold), str(hold), 30)

    try:
        await reaches(None)
        spec = {"type": "LoadBalancer", "selector": {"app": "mail"}, "ports": [{"port": 25}]}
        cluster.apply(item("Service", "mail", {"spec": spec}, annotations={OUTBOUND_ANNOTATION: "true"}))
        await reaches(Hold(known=frozenset()))
        cluster.apply(pod("mail", "elsewhere"), pod("web", "here"))
        await reaches(Hold())
        cluster.apply(pod("mail", "here"))
        await reaches(Hold(known=frozenset()))
        patch = f'--patch={{"status": {{"podIP": "{ADDRESS}", "podIPs": [{{"ip": "{ADDRESS}"}}]}}}}'
        cluster.kubectl("patch", f"--namespace={NAMESPACE}", "pod/mail-here", "--subresource=status", patch)
        await reaches(Hold(frozenset({ADDRESS})))
        worker.steered_by_gateway.return_value = {ADDRESS}
        await reaches(Hold())
        cluster.kubectl("delete", f"--namespace={NAMESPACE}", "pod/mail-here", "pod/web-here", "--force")
        await reaches(Hold(known=frozenset()))
        assert agent.unready_reason() == ""
    finally:
        stop.set()
        await running
        await api.close()
    assert worker.apply.call_args == call([]), "a node without outbound pods keeps no hold"
