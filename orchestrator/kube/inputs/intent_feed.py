"""From Kubernetes to the leader: builds the desired configuration from the cluster's objects."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from itertools import chain
from math import inf

from dataplane.watchdog.waits import may_wait
from fsm.health.replacement import plugin_of
from fsm.overlap import span
from fsm.ports import Clock
from fsm.records import NodeReport, PoolSpec
from fsm.records.cluster import MAX_HOST_BACKENDS, Backend, PodTarget, Replacement
from orchestrator.config.problems import Problem
from orchestrator.kube.api.informer import ObjectKey
from orchestrator.kube.api.resources import GROUPS, POOLS, Object
from orchestrator.kube.api.workqueue import WorkItem
from orchestrator.kube.inputs.endpoints import Endpoint
from orchestrator.kube.inputs.nodes import NodeLifecycle, addresses_beside
from orchestrator.kube.inputs.pods import AGENT_NAMESPACE
from orchestrator.kube.inputs.pool_services import Cluster, ServiceTracker
from orchestrator.kube.inputs.service_probes import Candidates, MissedPods, TargetSelector
from orchestrator.kube.inputs.source import AcceptedNames, PoolIndex, apply_usage, key_of, refuse_open_pools
from orchestrator.kube.inputs.vanished import ClosedAddresses, VanishedObjects, left_open_text
from orchestrator.kube.services.outbound import NOT_ENABLED, PodView
from orchestrator.kube.services.service import Served, Service
from orchestrator.kube.status.service_status import served_condition
from orchestrator.kube.views import POLL_INTERVAL_S, Informers, LeaderHandle
from orchestrator.manifests.loader import Intent
from orchestrator.tasks.main_loops import main_loop
from orchestrator.tasks.tasks import wait_for_event

MIN_INTERVAL_S = 0.05
"""The minimum interval between two computations of the desired configuration, which tenants can trigger."""
POD_INTERVAL_S = 1.0
"""After a change of outbound pods, further ones within this time wait for the next periodic `wake`."""


def _declared(pool: PoolSpec) -> PoolSpec:
    return pool.as_declared().without_assigned()


def _is_ip(text: str) -> bool:
    """A Node's addresses include its host names."""
    try:
        span(text)
    except ValueError:
        return False
    return True


class IntentFeed:
    """Offers the leader a configuration after each relevant change. `on_problems` gets objects with a stale status."""

    def __init__(
        self,
        watched: Informers,
        leader: LeaderHandle,
        clock: Clock,
        on_problems: Callable[[WorkItem], None],
        *,
        lease_ttl_ms: int,
        follow_nodes: bool,
        wall_ms: Callable[[], int],
    ) -> None:
        self._watched, self._leader, self._cache, self._clock = watched, leader, leader.cache, clock
        self._on_problems, self._lease_ttl_ms, self._follow_nodes = on_problems, lease_ttl_ms, follow_nodes
        self.wake = asyncio.Event()
        """Set it when anything but the manifests has changed; for those, call `invalidate`."""
        self.endpoints_stale = False
        """Whether endpoints have changed in a way that can wait for the next periodic `wake`."""
        self.problems: Mapping[WorkItem, tuple[str, ...]] = {}
        self._intent: Intent | None = None
        self._intent_stale = True  # an empty cluster triggers no callback
        self._validated: Mapping[str, Mapping[ObjectKey, Object]] = {}
        """The EIPPools and EdgeGateways from which `_intent` was built, by kind."""
        self._pools: Mapping[str, PoolSpec] = {}
        self._vanished = VanishedObjects(watched, leader.cache, leader.claims, wall_ms)
        self._claims_revision = leader.claims.revision
        self._caught_up: set[str] = set()
        self._tracker = ServiceTracker()
        self._closed = ClosedAddresses(
            watched.services.claim_sync.claims.outstanding, lambda block: watched.services.used.count(block) > 0
        )
        self.targets = TargetSelector()
        self._pods_changed_s = -inf
        self._calico_ebpf = False
        self._no_kube_proxy = False
        self._lifecycle = NodeLifecycle(
            watched.nodes.get,
            endpoints=self._ready_endpoints,
            backends=self._backends,
            node_addresses=self._node_addresses,
            marked=self._marked,
        )
        self._missed = MissedPods(self._cache, self._endpoint_addresses)

    def tick(self) -> None:
        """Act on Nodes that have been NotReady for long enough, and choose the pods to probe."""
        self._follow_plugin()
        self._follow_missed_pods()
        is_due = self._claims_revision != self._leader.claims.revision or self._closed.due_s <= self._clock.now()
        if is_due and self._watched.services.claim_sync.is_ready():
            self._claims_revision = self._leader.claims.revision
            self.wake.set()
        if self._lifecycle.tick(self._cache.groups().values(), self._clock.now(), not self._watched.nodes.error):
            self.wake.set()

    def _node_addresses(self, pod: PodTarget) -> list[str]:
        cilium = self._watched.cilium_nodes
        return addresses_beside(
            pod.address, self._watched.nodes.get(pod.node), cilium.get(pod.node) if cilium else None
        )

    def _follow_missed_pods(self) -> None:
        """Have the edges probe the Services whose pods do not answer a gateway."""
        if not (self._watched.endpoints.synced and self._watched.services.informer.synced):
            return
        missed = self._missed
        services, marks = missed.services, (missed.uneven, missed.cut_off)
        missed.update(self._clock.now())
        for key in services.keys() ^ missed.services.keys():
            self.endpoints_changed(key)
        if marks != (missed.uneven, missed.cut_off):
            self.wake.set()

    def _endpoint_addresses(self) -> Iterator[tuple[ObjectKey, set[str]]]:
        for key in self._pool_services():
            yield key, {each.address for each in self._watched.endpoints.of(key)}

    def _marked(self, pod: PodTarget) -> PodTarget:
        """A policy can tell the probe from clients, unless both come from the gateway's address to a TCP port."""
        is_like_clients = pod.port and (self._calico_ebpf or not self._no_kube_proxy)
        excused = not is_like_clients and pod.address not in self._missed.cut_off
        return replace(pod, uneven=pod.address in self._missed.uneven, excused=excused)

    def _follow_plugin(self) -> None:
        """What replaces kube-proxy changes the addresses that source ranges and NetworkPolicies see."""
        reports = [each for each in self._cache.reports.values() if isinstance(each, NodeReport)]
        plugins = set(map(plugin_of, reports))
        kube_proxy = {each.cluster.kube_proxy for each in reports if each.cluster} - {None}
        found = Replacement.CALICO in plugins, any(plugins) or kube_proxy == {False}
        if reports and found != (self._calico_ebpf, self._no_kube_proxy):
            self._calico_ebpf, self._no_kube_proxy = found
            self.wake.set()

    def endpoints_changed(self, key: ObjectKey) -> None:
        service = self._watched.services.informer.objects.get(key)
        if service is not None and service.addresses:
            self.endpoints_stale = True
            self.targets.changed |= service.addresses
            if service.local:  # its pool may have to move at once
                self.wake.set()

    def policies_changed(self, namespace: str) -> None:
        self.endpoints_stale = True
        self.targets.changed_namespaces.add(namespace)

    def pods_changed(self, namespace: str) -> None:
        watched = self._tracker.outbound_namespaces
        if namespace in watched or (watched and namespace == AGENT_NAMESPACE):
            self.endpoints_stale = True
            if self._clock.now() - self._pods_changed_s >= POD_INTERVAL_S:
                self._pods_changed_s = self._clock.now()
                self.wake.set()

    def _pod_view(self, intent: Intent) -> PodView:
        pools, pods = chain(intent.pools, self._cache.pool_specs().values()), self._watched.pods
        if pods is None:
            return PodView()
        if any(pool.outbound.services for pool in pools if pool.outbound is not None):
            pods.needed.set()
        if pods.informer.forbidden or not pods.informer.synced:
            return PodView(error=NOT_ENABLED if pods.informer.forbidden else "")
        return PodView(pods.index, steers=lambda gateway: ("node", gateway) in self._cache.agents)

    def _ready_endpoints(self) -> list[Endpoint] | None:
        """Return the ready endpoints of the Services that have an address of a pool, sorted; None while unknown."""
        if not (self._watched.endpoints.synced and self._watched.services.informer.synced):
            return None
        if (cilium := self._watched.cilium_nodes) and not (cilium.listed or cilium.error):
            return None  # a new leader must not drop the nodes' addresses from the sample
        # A Local Service never uses another node's pods, so its NetworkPolicies may rightly keep gateways out.
        keys = (key for key, service in self._pool_services().items() if not service.local)
        return sorted({each for key in keys for each in self._watched.endpoints.of(key) if each.ready})

    def _backends(self, addresses: Collection[str]) -> list[Backend]:
        return [each for key in self._pool_services() for each in self._watched.endpoints.backends(key, addresses)]

    def _pool_services(self) -> dict[ObjectKey, Service]:
        prefixes = (span(prefix) for pool in self._cache.pool_specs().values() for prefix in pool.addresses)
        used, services = self._watched.services.used, self._watched.services.informer.objects
        names = {name for prefix in prefixes for _, holders in used.holders(prefix) for name in holders}
        return {key: services[key] for name in names if (key := name.partition("/")[::2]) in services}

    def invalidate(self) -> None:
        """Schedule rebuilding the desired configuration from the cluster's objects."""
        self._intent_stale = True
        self.wake.set()

    @main_loop()
    async def run(self) -> None:
        """Submit the cluster's desired configuration to the leader whenever it changes."""
        informers, nodes = (self._watched.objects[POOLS], self._watched.objects[GROUPS]), self._watched.nodes
        declared, index, objects = Intent(), PoolIndex(self._lease_ttl_ms), self._validated
        egress_objects: dict[WorkItem, Object] = {}
        while True:
            due_s = min(self._tracker.due_s, self.targets.due_s if self._candidates() else inf)
            with may_wait(inf):
                await wait_for_event(self.wake, None if due_s == inf else due_s - self._clock.now())
            self.wake.clear()
            self.endpoints_stale = False
            # Poll, because the last informer to sync triggers no callback if its list is empty.
            while not (all(informer.listed for informer in (*informers, nodes)) and self._watched.egress.listed):
                await self._clock.sleep(POLL_INTERVAL_S)
            if self._intent_stale:
                self._intent_stale = False
                objects = {informer.resource.kind: informer.objects.copy() for informer in informers}
                inputs = objects[POOLS.kind], objects[GROUPS.kind].values(), tuple(nodes.objects.values())
                accepted, egress = (self._accepted(), self._cache.pool_specs()), self._watched.egress.declared_objects()
                # Validating a thousand new pools takes about 100 ms, too long to block the leader's event loop.
                declared = await asyncio.to_thread(index.build_intent, *inputs, *accepted, egress)
                egress_objects = {(resource.kind, key_of(each)): each for resource, each in egress}
            while not self._leader.claims.is_open or self._watched.services.informer.replacing:
                await self._clock.sleep(MIN_INTERVAL_S)
            intent = refuse_open_pools(self._vanished.apply(declared, egress_objects), self._cache.pool_specs())
            intent = self._with_services(apply_usage(intent, self._watched.used(), self._cache.pool_specs()))
            intent = replace(intent, node_addresses=self._worker_addresses(intent))
            if self._follow_nodes:
                intent = self._lifecycle.apply(intent, self._cache.groups())
            if intent != self._intent:
                self._intent, self._pools = intent, {pool.name: pool for pool in intent.pools}
                self._leader.submit(intent)
                self.update_problems()
            self._validated = objects
            await self._clock.sleep(MIN_INTERVAL_S)  # the leader writes to etcd first
            for informer in informers:
                for (_, name), obj in informer.objects.items():
                    if obj.status.get("observedGeneration", obj.metadata.generation) != obj.metadata.generation:
                        self._on_problems((informer.resource.kind, name))

    def _worker_addresses(self, intent: Intent) -> frozenset[str]:
        """A gateway's Node is left out, because its kubelet may take a session address for its own."""
        if not any(group.session_ranges for group in intent.edge_gateways):
            return frozenset()
        gateways = {name for group in intent.edge_gateways for name in group.gateways}
        workers = (node for (_, name), node in self._watched.nodes.objects.items() if name not in gateways)
        return frozenset(each.address for node in workers for each in node.status.addresses if _is_ip(each.address))

    def has_caught_up(self, pool: str) -> bool:
        """Whether this leader has brought the pool's spec in etcd up to date. Until then it may be a backup's."""
        if pool in self._caught_up or (stored := self._cache.pool_specs().get(pool)) is None:
            return True
        is_stored = _declared(self._pools.get(pool, stored)) == _declared(stored)
        if self._intent is not None and (is_stored or (POOLS.kind, pool) in self.problems):
            self._caught_up.add(pool)
        return pool in self._caught_up

    def processed_generation(self, subject: WorkItem) -> int:
        """Return an object's last validated generation, or 0 if there is none or a pool is not yet in etcd as such."""
        kind, name = subject
        pool = self._pools.get(name) if kind == POOLS.kind and subject not in self.problems else None
        stored = self._cache.pool_specs().get(name)
        if pool is not None and (stored is None or pool.without_assigned() != stored.without_assigned()):
            return 0
        validated = self._validated.get(kind, {}).get(("", name))
        return validated.metadata.generation if validated is not None else 0

    def _with_services(self, intent: Intent) -> Intent:
        """Return the desired configuration with the endpoints and ports of each pool's Services."""
        gateways = {group.name: set(group.gateways) for group in self._cache.groups().values()}
        for group in intent.edge_gateways:
            gateways.setdefault(group.name, set()).update(group.gateways)
        closed = self._follow_claims(intent)
        services = self._watched.services.informer
        endpoints = self._watched.endpoints.of if self._watched.endpoints.synced else None
        pods, used = self._pod_view(intent), self._watched.services.used
        self._follow_plugin()
        cluster = Cluster(services.objects, used, endpoints, pods, self._calico_ebpf) if services.synced else None
        stored, now_s = self._cache.pool_specs(), self._clock.now()
        pools = chain(stored.values(), intent.pools)
        targets = self.targets.select(pools, gateways, found, now_s) if (found := self._candidates()) else None
        return self._tracker.apply(intent, stored, gateways, cluster, now_s, targets, closed)

    def _follow_claims(self, intent: Intent) -> dict[str, tuple[str, ...]] | None:
        """Update the ports that are kept for vanished Services. Return the closed prefixes, or None while unknown."""
        if not self._watched.services.claim_sync.is_ready():  # it reads vanished Services' ports from the stored specs
            self._claims_revision = -1
            return None
        vanished, stored = self._leader.claims.vanished, self._cache.pool_specs()
        self._tracker.kept_ports.update(vanished, stored.values())
        pools = {**stored, **{pool.name: pool for pool in intent.pools}} if vanished else {}
        before = self._closed.left_open
        closed = self._closed.update(pools.values(), self._clock.now())
        for name, _ in before.items() ^ self._closed.left_open.items():
            self._on_problems((POOLS.kind, name))
        return closed

    def left_open(self, pool: str) -> str:
        """Explain why some of the pool's claimed addresses are not closed; "" if all are."""
        return left_open_text(count) if (count := self._closed.left_open.get(pool)) else ""

    def exceeded_limits(self) -> Iterator[str]:
        """Describe each limit that keeps part of the cluster's state from the edges and gateways."""
        for pool in self._closed.left_open:
            yield f"EIPPool {pool}: {self.left_open(pool)}"
        for node in self._lifecycle.crowded if self._no_kube_proxy else ():  # kube-proxy needs no such list
            fix = "move some of those pods to the pod network"
            yield f"{node} admits clients to only {MAX_HOST_BACKENDS} of its hostNetwork pods' ports; {fix}"

    def _candidates(self) -> Candidates | None:
        services, policies = self._watched.services, self._watched.policy_checksums()
        if policies is None or not (services.informer.synced and self._watched.endpoints.synced):
            return None
        guarded = self._watched.policies.namespaces if self._watched.policies else ()
        return Candidates(
            services.informer.objects,
            services.used,
            self._watched.endpoints.of,
            policies,
            self._calico_ebpf,
            guarded,
            self._missed.services,
            self._no_kube_proxy,
        )

    def served(self, service: Service, unconfirmed: Collection[str] = ()) -> Served | None:
        """Return the Served condition that a Service should have, or None if it needs none."""
        if self._tracker.pools is None:
            return service.served
        pool = self._tracker.pools.get(service.key)
        if pool is None:
            return None
        knows_pods = self._watched.pods is not None and self._watched.pods.informer.synced
        if service.outbound is not None and not (knows_pods or self._tracker.refused[service.key]):
            return service.served
        return served_condition(service, pool, self._tracker.refused[service.key], self._cache, unconfirmed)

    def _accepted(self) -> AcceptedNames:
        cache = self._cache
        names = {(kind, name) for kind, specs in cache.accepted_specs().items() if kind != POOLS.kind for name in specs}
        gateways = {
            group.name: [name for name in group.as_declared().gateways if ("node", name) in cache.agents]
            for group in cache.groups().values()
        }
        return AcceptedNames(names, gateways)

    def update_problems(self) -> None:
        """Collect each custom resource's validation errors and conflicts, and queue a status update if they changed."""
        messages: dict[WorkItem, list[str]] = defaultdict(list)
        refused = self._intent.refused.values() if self._intent is not None else ()
        for problem in (*chain(*refused), *self._leader.conflicts()):
            kind, _, name = problem.object.partition("/")
            messages[kind, name].append(str(Problem("", "", problem.field, problem.value, problem.allowed)))
        before, self.problems = self.problems, {subject: tuple(texts) for subject, texts in messages.items()}
        for subject in before.keys() | self.problems.keys():
            if before.get(subject) != self.problems.get(subject):
                self._on_problems(subject)
