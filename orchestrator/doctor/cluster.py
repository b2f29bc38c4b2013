"""Kubernetes checks: the platform, the Secrets, bgplb's resources, and their consistency with MetalLB's."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress

from msgspec.json import Decoder

from fsm.overlap import intersects, span
from fsm.ports import Clock
from fsm.text import name_list
from orchestrator.doctor.balancers import PART, BalancerChecks, read_balancers
from orchestrator.doctor.finding import Finding, Severity, fail, ok, skipped, warn
from orchestrator.doctor.platforms import check_platform, read_platform
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Informer, Lister
from orchestrator.kube.api.resources import DEPLOYMENTS, GROUPS, PEERS, POOLS, ROUTES, SERVICES, Object, Resource
from orchestrator.kube.enrolment import secrets
from orchestrator.kube.enrolment.secrets import IDENTITY, LOGINS, KeptSecret
from orchestrator.kube.inputs.source import FINALIZER
from orchestrator.kube.metallb.address_ranges import merge, subtract
from orchestrator.kube.metallb.advertisements import EXCLUDE_SELECTOR, KINDS, METALLB, labels_of, selects_any
from orchestrator.kube.services.in_use import read_external_ips
from orchestrator.kube.services.service import Service
from orchestrator.kube.services.service_annotations import FOREIGN_ADDRESS_FIX
from orchestrator.kube.status.pools import RESERVED_SUFFIX
from orchestrator.kube.uninstall import BINDING, is_installed
from orchestrator.manifests.addresses import entry_span

Objects = Mapping[str, Object]
"""Kubernetes objects by name."""


async def check_cluster(api: Api, clock: Clock, metallb_namespace: str, installed: bool = True) -> list[Finding]:
    """Run all checks that can be made through the Kubernetes API.

    Unless the caller knows that bgplb is `installed`, a cluster without it passes if it is safe to install there.
    """
    platform = await read_platform(api, clock)
    findings = list(check_platform(platform))
    if platform.error is not None:
        if platform.error.code in (0, 401):
            return [*findings, _api_failure("cluster", platform.error)]
        findings.append(_api_failure("platform", platform.error))
    findings += await check_keys(api, clock)
    try:
        balancers = await read_balancers(api, clock, platform, metallb_namespace)
    except ApiError as error:
        findings.append(_api_failure(PART, error))
        return findings + await _check_objects(api, clock, metallb_namespace, ())
    checks = BalancerChecks(balancers)
    findings += checks.harm(servicelb=any((each.part, each.word) == ("k3s", Severity.FAIL) for each in findings))
    if installed or balancers.has_bgplb:
        return findings + await _check_objects(api, clock, balancers.namespace, balancers.services)
    findings += checks.preparation(metallb_namespace)
    return [
        *findings,
        skipped("cluster", "bgplb is not installed yet", "install the chart, see docs/start/kubernetes.md"),
    ]


async def _check_objects(api: Api, clock: Clock, metallb_namespace: str, services: Iterable[Service]) -> list[Finding]:
    async def read(resource: Resource) -> Objects:
        informer = Informer(api, resource, Decoder(Object).decode, clock, lambda _before, _now: None)
        await informer.relist()
        return {name: obj for (_, name), obj in informer.objects.items()}

    async def read_metallb(kind: str) -> Objects:
        return await read(Resource(METALLB, kind, f"{kind.lower()}s", metallb_namespace))

    try:
        groups, pools, routes, peers = [await read(kind) for kind in (GROUPS, POOLS, ROUTES, PEERS)]
    except ApiError as error:
        return [_api_failure("cluster", error)]
    findings = await _check_abandoned(api, clock, (*groups.values(), *pools.values()))
    findings += [*check_ready(groups, pools, routes), *check_peers(routes, peers), *check_services(services, pools)]
    try:
        address_pools = await read_metallb("IPAddressPool")
        listings = await Lister(api, clock).read(SERVICES, read_external_ips)
        external = {address for each in listings for address in each.addresses}
        findings.append(check_addresses(pools, address_pools, external))
        for kind in KINDS:
            findings.append(check_advertisements(kind, await read_metallb(kind), pools, address_pools))
    except ApiError as error:
        findings.append(_api_failure("metallb", error))
    return findings


async def _check_abandoned(api: Api, clock: Clock, objects: Iterable[Object]) -> list[Finding]:
    """Find what an uninstall without hooks leaves. It only warns, because orchestrators may have a custom role."""
    with suppress(ApiError):  # an orchestrator's own account may not list bindings
        if any(FINALIZER in each.metadata.finalizers for each in objects) and not await is_installed(api, clock):
            text = f"the ClusterRoleBinding {BINDING} is missing, so statuses may be stale and deletions may hang"
            return [warn("chart", text, "install the chart again, or run 'bgplb cluster detach --kubeconfig FILE'")]
    return []


def _api_failure(part: str, error: ApiError) -> Finding:
    if error.code == 403:
        return skipped(part, str(error), "use an administrator's credentials with --kubeconfig")
    if error.code == 404 and part == "metallb":
        fix = "install it with a class, see docs/start/kubernetes.md"
        return warn(part, "MetalLB is not installed: pools are served, and Services get no addresses", fix)
    if error.code == 404:
        return fail(part, "bgplb's CRDs are not installed", "install the chart, see docs/start/kubernetes.md")
    return fail(part, str(error), "kubectl get --raw /readyz shows whether the API server is healthy")


def check_ready(groups: Objects, pools: Objects, routes: Objects) -> Iterator[Finding]:
    """Check that the current generation of every EdgeGateway, EIPPool and RouteAdvertisement is Ready."""
    for kind, objects in (("EdgeGateway", groups), ("EIPPool", pools), ("RouteAdvertisement", routes)):
        not_ready = {name: reason for name, each in objects.items() if (reason := _not_ready_reason(each))}
        for name, reason in sorted(not_ready.items()):
            yield fail(kind, f"{name} is not ready: {reason}", f"kubectl describe {kind.lower()} {name}")
        if not objects:
            yield warn(kind, "there is none", "apply one, see docs/start/kubernetes.md")
        elif not not_ready:
            yield ok(kind, f"{name_list(objects)} ready")


def _not_ready_reason(obj: Object) -> str:
    """Return why an object is not Ready, or an empty string. A status for an older generation does not count."""
    if obj.status.get("observedGeneration", obj.metadata.generation) != obj.metadata.generation:
        return "no orchestrator has seen its last change"
    conditions = {condition["type"]: condition for condition in obj.status.get("conditions", ())}
    ready = conditions.get("Ready", {"status": "", "message": "no orchestrator has reported its status"})
    return "" if ready["status"] == "True" else str(ready["message"])


def check_peers(routes: Objects, peers: Objects) -> Iterator[Finding]:
    """Check that each active gateway has a fresh WireGuard handshake and a BGP session with every edge."""
    active = sorted({str(route.status["activePeer"]) for route in routes.values() if "activePeer" in route.status})
    for name in active:
        edges = peers[name].status.get("edges", ()) if name in peers else ()
        down = [
            f"{edge['name']} (handshake {edge['handshake']}, BGP {edge['bgp']})"
            for edge in edges
            if (edge["handshake"], edge["bgp"]) != ("Fresh", "ESTABLISHED")
        ]
        if down or not edges:
            text = f"{name} carries pools, without a good tunnel to {', '.join(down) or 'any edge'}"
            yield fail("TunnelPeer", text, f"bgplb doctor on {name}, and on the edge")
        else:
            yield ok("TunnelPeer", f"{name}: handshake fresh, BGP established")


def check_services(services: Iterable[Service], pools: Objects) -> Iterator[Finding]:
    """Check that each Service which names an EIPPool has only addresses of that pool."""
    spans = {
        name: [*map(entry_span, pool.spec.get("addresses", ()))] for name, pool in pools.items() if not _shrinks(pool)
    }
    outside = [
        f"{service.key} ({address})"
        for service in services
        for address in service.addresses
        if service.pool in spans and not any(intersects(span(address), each) for each in spans[service.pool])
    ]
    if outside:
        yield fail("Service", f"assigned an address outside its EIPPool: {name_list(outside)}", FOREIGN_ADDRESS_FIX)


def _shrinks(pool: Object) -> bool:
    """Whether addresses that the spec no longer has stay until their last Service is gone."""
    return any(each["type"] == "Shrinking" for each in pool.status.get("conditions", ()))


def check_addresses(pools: Objects, metallb_pools: Objects, external: Collection[str] = ()) -> Finding:
    """Check that MetalLB's IPAddressPools (`metallb_pools`) contain exactly the addresses of the EIPPools.

    They may lack those that are `external`, in some Service's `spec.externalIPs`.
    """
    wrong = []
    for name, pool in sorted(pools.items()):
        derived = [metallb_pools[key] for key in (name, name + RESERVED_SUFFIX) if key in metallb_pools]
        if _addresses_differ(pool, derived, external):
            wrong.append(name)
    if wrong:
        text = f"MetalLB's IPAddressPools do not match {name_list(wrong)}"
        return fail("metallb", text, f"kubectl describe eippool {wrong[0]} shows why")
    return ok("metallb", "its IPAddressPools have the same addresses as our pools")


def _addresses_differ(pool: Object, metallb_pools: Iterable[Object], external: Iterable[str]) -> bool:
    """Return True if an EIPPool's addresses differ from those of its MetalLB IPAddressPools.

    Addresses that the EIPPool excludes are ignored, because they may still be in use. MetalLB rightly lacks claimed
    addresses, and those of an egress pool.
    """
    if _shrinks(pool):
        return False
    excluded = [*map(entry_span, (*pool.spec.get("excluded", ()), *external))]
    try:
        actual = [entry_span(each) for metallb_pool in metallb_pools for each in metallb_pool.spec.get("addresses", ())]
    except ValueError:  # a malformed address, which MetalLB cannot parse either
        return True
    declared = [*map(entry_span, pool.spec.get("addresses", ()))]
    conditions = pool.status.get("conditions", ())
    if any(each.get("type") == "Claimed" or each.get("reason") == "EgressPool" for each in conditions):
        return bool(subtract(actual, declared))
    return merge(subtract(actual, excluded)) != merge(subtract(declared, excluded))


def check_advertisements(kind: str, advertisements: Objects, pools: Objects, metallb_pools: Objects) -> Finding:
    """Check that no MetalLB advertisement selects bgplb's pools, which would announce them twice."""
    labels = {name: labels_of(metallb_pools.get(name)) for name in pools}
    selecting = [
        name
        for name, each in advertisements.items()
        if selects_any(each.spec, ()) or any(selects_any(each.spec, (pool,), labels[pool]) for pool in pools)
    ]
    if not selecting:
        return ok("metallb", f"no {kind} selects bgplb's pools")
    advice = f"list its pools in ipAddressPools, or exclude ours: {EXCLUDE_SELECTOR}"
    fix = f"kubectl edit {kind.lower()} {selecting[0]}: {advice}"
    return fail("metallb", f"{kind} {name_list(selecting)} also announces bgplb's pools", fix)


CHART_LABEL = "app.kubernetes.io/part-of=bgplb"
KEYS_PART = "keys"


async def check_keys(api: Api, clock: Clock) -> list[Finding]:
    """Return one finding if the chart is installed with the value `server`, and otherwise none.

    It needs none of bgplb's pods, which may be unable to start.
    """
    try:
        deployments = await Lister(api, clock).read(DEPLOYMENTS, Decoder(Object).decode, labels=CHART_LABEL)
        return [await _check(api, each.metadata.namespace) for each in deployments if _joins(each)]
    except ApiError as error:
        return [skipped(KEYS_PART, str(error), "use an administrator's credentials with --kubeconfig")]


def _joins(deployment: Object) -> bool:
    containers = deployment.spec["template"]["spec"]["containers"]
    return any(each.get("command", [])[1:3] == ["cluster", "enroller"] for each in containers)


async def _check(api: Api, namespace: str) -> Finding:
    for warning in await secrets.published_report(api, namespace):
        return (fail if warning.urgent else warn)(KEYS_PART, warning.detail, warning.fix)
    fix = f"a running enroller restores it; {secrets.logs_hint(namespace)}"
    for layout in (IDENTITY, LOGINS):
        stored = await KeptSecret(api, namespace, layout).read()
        intact = [name for name, secret in stored.items() if layout.is_intact(secret.data)]
        if not intact and layout is IDENTITY:
            return fail(KEYS_PART, secrets.LOST_KEY, f"if the cluster had joined, {secrets.LOST_KEY_FIX}")
        if not intact:
            return fail(KEYS_PART, f"the Secret {layout.name} has no keys, so no orchestrator can start", fix)
        if layout.name not in intact:
            return warn(
                KEYS_PART, f"the Secret {layout.name} has no keys; only the chart's Secret {layout.spare} does", fix
            )
        if len(intact) < len(stored):
            return warn(KEYS_PART, f"the Secret {layout.spare}, the spare of {layout.name}, has no keys", fix)
    return ok(KEYS_PART, f"the Secrets {IDENTITY.name} and {LOGINS.name} are intact")
