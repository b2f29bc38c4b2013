"""A gateway's conntrack sync controller on a fake host."""

from types import SimpleNamespace

from dataplane.sync.control import PeerStatus, SyncStatus
from fsm.records import NodePool, SyncPeer, TunnelConfig
from orchestrator.agent.problems import Problems
from orchestrator.config.node_agent import Lan
from orchestrator.gateway.conntrack_sync import ConntrackSyncController
from orchestrator.gateway.state import NodeState

PEER, SESSION = SyncPeer("gw-b", "10.10.0.12", "AAAA"), "10.10.0.200"
SAVED = NodeState(
    base=TunnelConfig(lan_peers=(PEER.address,), sync_peers=(PEER,)),
    pools={"web": NodePool(("192.0.2.0/28",), True, 1, session_addresses=(SESSION,))},
)


class Host:
    """A controller that has not reached etcd, with its clock and a stand-in for the process."""

    def __init__(self, saved=SAVED, **options):
        self.now_s, self.wanted, self.last_status = 0.0, None, None
        shell = SimpleNamespace(clock=self, problems=Problems(print), log=lambda *_, **__: None)
        lan = Lan(address="10.10.0.11")
        self.controller = ConntrackSyncController(
            shell, lan, 0, lambda: "lan0", lambda: [SESSION], tuple, self, lambda: saved, **options
        )

    def now(self):
        return self.now_s

    def status(self):
        return self.last_status

    async def ensure(self, wanted):
        self.wanted = wanted

    async def ready_at(self, now_s, state=None):
        self.now_s = now_s
        if state:
            self.last_status = SyncStatus(peers={PEER.name: PeerStatus(PEER.address, state)}, updated_s=now_s)
        await self.controller.after_apply()
        return all(each.ok for each in await self.controller.check(None))
