"""Records of the Service probe, by which an edge reaches a real Kubernetes Service of each pool."""

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Annotated

from fsm.records.limits import AtMost, Text, one_of

MAX_WATCHED = 32
"""The Service addresses of a pool that get a probe of their own."""


class Doubt(StrEnum):
    """Why a Service is probed on its own, in order of precedence."""

    CHECKED = "checked"
    """It has the port of the pool's health check, which a policy may drop. The result only qualifies that check."""
    PROXY = "proxy"
    """A proxy on every node serves it without endpoints. It counts as served unless it is silent."""
    BLOCKED = "blocked"
    """A network policy may cut it off, or one of its pods does not answer a gateway."""
    NO_ENDPOINTS = "no-endpoints"
    TERMINATING = "terminating"
    """With these two it need not answer, unless it has done so."""


def service_label(service: str, address: str) -> str:
    return f"{service} at {address}"


MAX_TARGETS = 3
"""Per pool and address family. One that answers proves the path."""
INTERVAL_S, MAX_INTERVAL_S = 5, 3600


@dataclass(frozen=True, slots=True)
class ServiceTarget:
    """A TCP port of the Service NAMESPACE/NAME."""

    service: str
    address: str
    port: int
    interval_s: int = INTERVAL_S
    source_filter: str = ""
    """A hash of the source ranges and NetworkPolicies that may refuse the probe; empty if there are none."""
    has_udp: bool = False
    """Such Services often declare a TCP port on which nothing listens."""
    gateways: tuple[str, ...] = ()
    """For a Local Service, the gateways that have an endpoint."""
    policy_filter: str = ""
    policy_gateways: tuple[str, ...] = ()
    """Through these gateways, NetworkPolicies with the hash `policy_filter` add to `source_filter`."""
    doubt: str = ""
    """A `Doubt`, in `PoolServices.watched`."""

    @property
    def label(self) -> str:
        return service_label(self.service, self.address)

    @property
    def is_optional(self) -> bool:
        return self.doubt in (Doubt.NO_ENDPOINTS, Doubt.TERMINATING)

    def through(self, gateway: str) -> ServiceTarget:
        """Return the target with all the filters that apply on the path through `gateway`."""
        policies = self.policy_filter if gateway in self.policy_gateways else ""
        return replace(self, source_filter=self.source_filter + policies, policy_filter="", policy_gateways=())

    @property
    def version(self) -> int:
        return 6 if ":" in self.address else 4

    def is_served_by(self, gateway: str | None) -> bool:
        return not self.gateways or gateway in self.gateways


class Outcome(StrEnum):
    """The result of a pool's Service probe, from best to worst."""

    PASSING = "passing"
    UNCHECKED = "unchecked"
    """Nothing can be probed, or the Services may rightly refuse the probe."""
    PENDING = "pending"
    FAILING = "failing"


@dataclass(frozen=True, slots=True)
class ServiceProbeResult:
    """An edge's `Outcome` for the worse address family of a pool. `detail` names a Service that fails."""

    outcome: Annotated[str, one_of(Outcome)]
    detail: Text = ""
    answering: Annotated[tuple[Text, ...], AtMost(MAX_WATCHED)] = ()
    """The labels of the watched Services that answer without an endpoint."""
    silent: Annotated[tuple[Text, ...], AtMost(MAX_WATCHED)] = ()
    """The labels of the watched Services that should answer, but do not."""
    checked_port: Annotated[str, one_of(Outcome)] | None = None
    """The `Outcome` for the port of the pool's health check, if that is watched."""

    @property
    def rank(self) -> int:
        return _RANKS[self.outcome]


_RANKS: dict[str, int] = {outcome: rank for rank, outcome in enumerate(Outcome)}
