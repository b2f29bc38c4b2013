"""Relates the pods that gateways miss to their Services, and to what the edges get from those. No I/O."""

from collections.abc import Callable, Iterable, Iterator, Mapping

from fsm.health.cluster import UNEVEN_AFTER_S, uneven_pods
from fsm.hold_down import HoldDown
from fsm.keys import MachineId
from fsm.records import NodeReport
from fsm.records.cluster import ClusterReport, PodTarget
from fsm.records.service_probes import Outcome
from orchestrator.kube.api.informer import ObjectKey
from orchestrator.store.cache import StoreCache


class MissedPods:
    """`endpoints` returns the endpoint addresses of each Service that uses a pool."""

    def __init__(self, cache: StoreCache, endpoints: Callable[[], Iterable[tuple[ObjectKey, set[str]]]]) -> None:
        self._cache = cache
        self._endpoints = endpoints
        self._evaluated: object = None
        self._uneven_since = HoldDown[str]()
        self.services: dict[ObjectKey, list[PodTarget]] = {}
        """The probed pods of each Service that has a missed one."""
        self.uneven: set[str] = set()
        """See `PodTarget.uneven`."""
        self.cut_off: set[str] = set()
        """The missed pods whose silence affects clients too."""

    def update(self, now_s: float) -> None:
        groups = self._cache.groups().values()
        pods = {pod.address: pod for group in groups for pod in group.pods or () if not pod.is_node}
        found = ((name, self._cache.reports.get(("node", name))) for group in groups for name in group.gateways)
        reports = {name: each.cluster for name, each in found if isinstance(each, NodeReport) and each.cluster}
        missed = {address for report in reports.values() for address in report.missed if address in pods}
        if (pods, reports) != self._evaluated:
            self._evaluated = pods, reports
            self.services = {
                key: [pods[address] for address in addresses & pods.keys()]
                for key, addresses in (self._endpoints() if missed else ())
                if addresses & missed
            }
            self._uneven_since.track(uneven_pods(self.services.values(), reports), now_s)
        self.uneven = set(self._uneven_since.lasted(UNEVEN_AFTER_S, now_s))
        # Once the pool has moved, the Service answers again. The stored mark keeps the pool from moving back.
        self.cut_off = {address for address in missed if not pods[address].excused}
        if self.cut_off != missed:
            self.cut_off.update(self._of_silent_services(reports))

    def _of_silent_services(self, reports: Mapping[str, ClusterReport]) -> Iterator[str]:
        for gateway, service in self._silent_services():
            if gateway in reports:
                pods = self.services.get(service.partition("/")[::2], ())
                yield from (pod.address for pod in pods if pod.address in reports[gateway].missed)

    def _silent_services(self) -> Iterator[tuple[str, str]]:
        """Yield (gateway, Service) where an edge gets no answer from the Service through the gateway."""
        for name, spec in self._cache.specs_of("pool").items():
            if spec.services is None or (group := self._cache.groups().get(spec.gateway_ref)) is None:
                continue
            edges = (edge.name for edge in group.edges)
            for report in self._cache.edge_pool_reports(MachineId("pool", name), edges).values():
                if report.owner is None or (result := report.service_probe) is None:
                    continue
                silent = [target for target in spec.services.watched if target.label in result.silent]
                if result.outcome == Outcome.FAILING:
                    silent += spec.services.targets
                yield from ((report.owner, target.service) for target in silent)
