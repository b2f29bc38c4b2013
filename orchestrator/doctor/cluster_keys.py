"""Checks the Secrets of a cluster that joins a server. It needs none of bgplb's pods, which may be unable to start."""

from msgspec.json import Decoder

from fsm.ports import Clock
from orchestrator.doctor.finding import Finding, fail, ok, skipped, warn
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Lister
from orchestrator.kube.api.resources import DEPLOYMENTS, Object
from orchestrator.kube.enrolment import report
from orchestrator.kube.enrolment.secrets import IDENTITY, LOGINS, KeptSecret

CHART_LABEL = "app.kubernetes.io/part-of=bgplb"
PART = "keys"


async def check_keys(api: Api, clock: Clock) -> list[Finding]:
    """Return one finding if the chart is installed with the value `server`, and otherwise none."""
    try:
        deployments = await Lister(api, clock).read(DEPLOYMENTS, Decoder(Object).decode, labels=CHART_LABEL)
        return [await _check(api, each.metadata.namespace) for each in deployments if _joins(each)]
    except ApiError as error:
        return [skipped(PART, str(error), "use an administrator's credentials with --kubeconfig")]


def _joins(deployment: Object) -> bool:
    containers = deployment.spec["template"]["spec"]["containers"]
    return any(each.get("command", [])[1:3] == ["cluster", "enroller"] for each in containers)


async def _check(api: Api, namespace: str) -> Finding:
    for warning in await report.published(api, namespace):
        return (fail if warning.urgent else warn)(PART, warning.detail, warning.fix)
    fix = f"a running enroller restores it; {report.logs_hint(namespace)}"
    for layout in (IDENTITY, LOGINS):
        stored = await KeptSecret(api, namespace, layout).read()
        intact = [name for name, secret in stored.items() if layout.is_intact(secret.data)]
        if not intact and layout is IDENTITY:
            return fail(PART, report.LOST_KEY, f"if the cluster had joined, {report.LOST_KEY_FIX}")
        if not intact:
            return fail(PART, f"the Secret {layout.name} has no keys, so no orchestrator can start", fix)
        if layout.name not in intact:
            return warn(PART, f"the Secret {layout.name} has no keys; only the chart's Secret {layout.spare} does", fix)
        if len(intact) < len(stored):
            return warn(PART, f"the Secret {layout.spare}, the spare of {layout.name}, has no keys", fix)
    return ok(PART, f"the Secrets {IDENTITY.name} and {LOGINS.name} are intact")
