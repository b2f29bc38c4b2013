"""The manifests and the store of a site with egress policies."""

from fsm.keys import DesiredKey, ObservedKey, SpecKey
from fsm.pool.effects import Write
from fsm.records import (
    Attachment,
    EdgeGatewaySpec,
    EdgeSpec,
    EgressPolicySpec,
    EgressReport,
    NetworkGatewaySpec,
    PoolSpec,
)
from orchestrator.leader import egress
from orchestrator.store.cache import StoreCache
from tests.support.leader.model import KEYS

INNER = ("100.64.0.0/29", "fd64::/64")
ONE = NetworkGatewaySpec("one", "egress-1", "2001:db8:a1::/48", INNER)
GROUP = EdgeGatewaySpec("group", (EdgeSpec("edge-1", "203.0.113.1", 64512),), ("gw-a", "gw-b"), 64513)
POOLS = tuple(PoolSpec(f"egress-{n}", "192.0.2.0/24", (f"192.0.2.{n}/32",), "group") for n in (1, 2))
WEB, MAIL = EgressPolicySpec("team.web", "vpc-web", "lan"), EgressPolicySpec("team.mail", "vpc-mail", "lan")


class Store:
    """What the leader knows, and what it writes, without a store in between."""

    def __init__(self) -> None:
        self.cache, self._revision = StoreCache(KEYS, 1.0), 0
        self.write(Write(SpecKey("EdgeGateway", "group"), GROUP))
        self.write(*(Write(SpecKey("EIPPool", pool.name), pool) for pool in POOLS))

    def write(self, *writes: Write) -> None:
        self._revision += 1
        self.cache.apply_committed(writes, self._revision)

    def settle(self, gateways: tuple[NetworkGatewaySpec, ...], *policies: EgressPolicySpec) -> int:
        """Reconcile until nothing changes, and return the number of passes."""
        for turn in range(20):
            writes = [*egress.spec_writes(self.cache, gateways, policies), *egress.desired_writes(self.cache)]
            if not writes:
                return turn
            self.write(*writes)
        raise AssertionError("it never comes to rest")

    def report_attachments(self, node: str, *attachments: Attachment) -> None:
        """A compute node says which tenants' networks it has."""
        self.write(Write(ObservedKey("node", node, "egress", "node"), EgressReport(attachments)))

    def desired(self, node: str, type_: str, name: str) -> object:
        return self.cache.egress.get(DesiredKey("node", node, type_, name))


def attachment_on(node: int, policy: EgressPolicySpec) -> Attachment:
    return Attachment(policy.vpc, policy.attachment, f"2001:db8:c{node}:{len(policy.name):x}::")
