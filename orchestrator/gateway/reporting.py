"""Builds a gateway's reports to the leader: one on the host, and one for each pool."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from logging import INFO, WARNING

from birdctl.apply import Applied
from dataplane.probe.lan import LanProbe
from fsm.health.features import Requirements
from fsm.health.service import worst_result
from fsm.records import NodePool, NodePoolReport, NodeReport, Precondition, SyncReport
from fsm.records.backends import BackendReport, NameAnswer
from fsm.records.cluster import ClusterReport, ReplacementReport
from fsm.records.lans import LanEvidence
from fsm.records.reports import PLAIN, CheckBasis, EdgeView
from fsm.types import Feature, Probe, family_of
from orchestrator.agent.runtime import MAX_FAULTS, RECONCILIATION, AgentRuntime
from orchestrator.gateway.service_checks import ServiceChecks

MAX_LAN_REACHED = 8
"""Limit of reachable LAN addresses in a report. A few are enough to determine which gateway lost its LAN."""
MAX_LAN_MISSED = 64
"""Limit of unreachable LAN addresses. It is higher, so that they overlap with another gateway's reachable ones."""


def node_report(
    runtime: AgentRuntime,
    lan_probe: LanProbe,
    target_count: int,
    configured_targets: Collection[str],
    silent_edges: Iterable[str],
    *,
    leaving: bool,
    handshakes_s: Mapping[str, float | None],
) -> NodeReport:
    """`target_count` is the number of probed LAN addresses: the other gateways and the configured targets."""
    reached = lan_probe.reached()
    # These show the leader that the LAN works.
    answering = frozenset() if lan_probe.doubtful else reached
    checked = bool(runtime.preconditions) and RECONCILIATION not in runtime.problems
    impairments = [(text, c.feature) for c in runtime.controllers for text in c.impairments()]
    sections = [section for controller in runtime.controllers for section in controller.report_sections()]
    return NodeReport(
        instance=runtime.instance,
        ready=checked and all(each.ok for each in runtime.preconditions),
        preconditions=runtime.preconditions,
        # 0 until the targets had time to reply: an agent that has just started must not seem to have lost its LAN.
        lan_targets=target_count if lan_probe.has_result() else 0,
        lan_reached=len(reached),
        lan_answering=tuple(sorted(answering, key=lambda a: (a not in configured_targets, a))[:MAX_LAN_REACHED]),
        lan_missed=() if reached else tuple(sorted(configured_targets)[:MAX_LAN_MISSED]),
        lacking=tuple(text for text, _ in impairments),
        leaving=leaving,
        standby_query=runtime.standby_query,
        problems=runtime.problems.messages(),
        faults=runtime.faults()[:MAX_FAULTS],
        too_big=runtime.too_big,
        lacking_features=dict(impairments),
        sync=next((each for each in sections if isinstance(each, SyncReport)), None),
        cluster=next((each for each in sections if isinstance(each, ClusterReport)), None),
        replacement=next((each for each in sections if isinstance(each, ReplacementReport)), None),
        edges=next((each for each in sections if isinstance(each, EdgeView)), None),
        lan=next((each for each in sections if isinstance(each, LanEvidence)), None),
        silent_edges=tuple(sorted(silent_edges)),
        handshakes_ms={edge: int(at_s * 1000) for edge, at_s in handshakes_s.items() if at_s},
    )


class PoolReports:
    """Reports to etcd, per pool, whether this gateway announces it, can route its replies and passes its health check.

    `pools` is a live view of the desired pools.
    """

    def __init__(self, runtime: AgentRuntime, pools: Mapping[str, NodePool], services: ServiceChecks) -> None:
        self._runtime, self._pools, self._services = runtime, pools, services
        self._reports: dict[str, NodePoolReport] = {}
        self._inputs: dict[str, tuple[object, ...]] = {}
        """What each pool's report was built from."""
        self._families: frozenset[str] = frozenset()
        self._forwards: dict[str, tuple[str, tuple[str, str], CheckBasis]] = {}
        self._failing_forwards: set[str] = set()
        self._names: Mapping[str, tuple[NameAnswer, ...]] = {}
        self._backends: dict[str, BackendReport | None] = {}

    def is_stale(self, preconditions: Iterable[Precondition]) -> bool:
        """Return whether the address families with working reply routing have changed since the last `publish`."""
        return _families_with_return_path(preconditions) != self._families

    def publish(
        self,
        pools: Mapping[str, NodePool],
        applied: Applied | None,
        error: str,
        preconditions: Iterable[Precondition],
        prepared_prefixes: Iterable[str],
    ) -> None:
        """Publish for each of `pools` whether BIRD announces it and its return path is installed.

        `applied` is the result of reconfiguring BIRD, or None if that failed with `error`.
        """
        exported = {pool.pool for pool in applied.pools if pool.announced} if applied else set()
        self._families = _families_with_return_path(preconditions)
        prepared = frozenset(prepared_prefixes)
        for name, pool in pools.items():
            if name not in self._pools:
                continue  # deleted, along with its report, while BIRD was being reconfigured
            return_path = prepared.issuperset(pool.prefixes) and family_of(pool.prefixes) in self._families
            inputs = (pool, name in exported, return_path, error, applied is None)
            if self._inputs.get(name) == inputs and not (pool.health_check or pool.forwards or pool.next_hops):
                continue
            self._inputs[name], serves = inputs, pool.serves if applied else 0
            self._reports[name] = NodePoolReport(pool.epoch, name in exported, return_path, error, serves)
            self.republish(name)

    def republish(self, name: str) -> None:
        """Publish the pool's last report, if it has one, with the current health check result."""
        if (report := self._reports.get(name)) is None:
            return
        results = [self._services.result(name)] if self._pools[name].health_check is not None else []
        basis = self._services.basis(name) if results else PLAIN
        if self._pools[name].forwards or self._pools[name].next_hops:
            digest, result, of_forwards = self._forwards.get(name, ("", (Probe.UNKNOWN, ""), PLAIN))
            basis |= of_forwards
            report = replace(report, names=self._names.get(name, ()))
            report = replace(report, forwarded=digest, backends=self._backends.get(name))
            results.append(result)
        if report.backends and all(each.backup_port for each in self._pools[name].forwards):
            # The pool's checks start again after a switch, when that of the backend has a result already.
            results = [report.backends.chosen if each[0] == Probe.UNKNOWN else each for each in results]
        if results:
            service, error = worst_result(*results)
            report = replace(
                report, service=service, service_error=error, service_basis=None if basis == PLAIN else basis
            )
        self._runtime.publish(report, "pool", name)

    def down_services(self, saved: Mapping[str, NodePool]) -> list[str]:
        """Return the `saved` pools whose health check fails. After a start without etcd they have no reports."""
        checked = (name for name, pool in saved.items() if pool.health_check)
        failing = {name for name in checked if self._services.result(name)[0] == Probe.FAILING}
        failing.update(name for name in self._failing_forwards if name in saved and saved[name].forwards)
        return sorted(failing, key=lambda name: (not saved[name].announce, name))

    def on_forwards_checked(self, name: str, digest: str, result: str, error: str, basis: CheckBasis = PLAIN) -> None:
        """Publish the health check result of a pool's forwarded ports. `digest` identifies the rules checked."""
        (self._failing_forwards.add if result == Probe.FAILING else self._failing_forwards.discard)(name)
        before, now = self._forwards.get(name), (digest, (result, error), basis)
        if name in self._pools and before != now:
            if before is None or before[:2] != now[:2]:
                self._runtime.log(
                    "forwards checked",
                    level=WARNING if result == Probe.FAILING else INFO,
                    pool=name,
                    result=str(result),
                    error=error or basis.overruled,
                )
            self._forwards[name] = now
            self.republish(name)

    def has_failed_lately(self, name: str) -> bool:
        """Return whether the check of a pool's forwarded ports or of one of its backends fails, or is unstable."""
        if (found := self._backends.get(name)) and {found.primary, found.backup} & {Probe.DOUBTFUL, Probe.FAILING}:
            return True
        is_doubtful = name in self._forwards and self._forwards[name][1][0] == Probe.DOUBTFUL
        return is_doubtful or name in self._failing_forwards

    def on_names_resolved(self, answers: Mapping[str, tuple[NameAnswer, ...]]) -> None:
        """Publish what is known about host names. `answers` has each pool that forwards to one."""
        before, self._names = self._names, answers
        for name in sorted(before.keys() | answers.keys()):
            if name in self._pools and before.get(name) != answers.get(name):
                self.republish(name)

    def on_backend_chosen(self, name: str, backends: BackendReport | None) -> None:
        """Publish a pool's choice of backend; None if it no longer has a backup."""
        if name in self._pools and backends != self._backends.get(name):
            before, self._backends[name] = self._backends.get(name), backends
            if before and backends and before.on_backup != backends.on_backup and name in self._forwards:
                # The results are the other backend's. Reported with this one, a failure would move the pool.
                self._forwards[name] = self._forwards[name][0], (Probe.UNKNOWN, ""), PLAIN
                self._services.restart(name)
            self.republish(name)

    def delete(self, name: str) -> None:
        self._reports.pop(name, None)
        self._inputs.pop(name, None)
        self._failing_forwards.discard(name)
        self._forwards.pop(name, None)
        self._backends.pop(name, None)
        self._runtime.publish(None, "pool", name)


def _families_with_return_path(preconditions: Iterable[Precondition]) -> frozenset[str]:
    """Return the address families whose reply routes and rules are installed; "" stands for dual-stack."""
    needed = [p for p in preconditions if p.name in ("answer-routes", "answer-rules", "nft")]
    families = ("", Feature.IPV4, Feature.IPV6) if needed else ()
    return frozenset(f for f in families if all(p.ok or not Requirements(f).includes(p.feature) for p in needed))
