"""The status and the clock of a site that is being upgraded."""

import asyncio
from contextlib import aclosing
from pathlib import Path

from orchestrator.leader.upgrades import TurnResponder
from orchestrator.site.environment import SetupEnv
from orchestrator.site.upgrade.turn import Turn
from orchestrator.store.port import CreatedAt
from orchestrator.store.schema.keys import Keys
from tests.support.etcd.fake import FakeEtcd

KEYS = Keys()


def status(word="OK", **versions):
    agents = [{"role": role, "name": f"{role}-1", "version": version} for role, version in versions.items()]
    return {"verdict": {"word": word, "text": "pool web is down"}, "agents": agents, "gateways": []}


class LeaderClock:
    """Each short sleep passes at once, and gives the leader a pass. Lease timers never fire."""

    def __init__(self):
        self.seconds, self.leads, self.etcd = 0.0, True, FakeEtcd(self)
        self.responder = TurnResponder(
            store=self.etcd.client(),
            keys=KEYS,
            clock=self,
            stored=self.etcd.items.get,
            status=lambda: asyncio.sleep(0, status()),
            leads=lambda: self.leads,
            guard=lambda: CreatedAt("none", 0),
            lease=lambda: 0,
        )

    def now(self):
        return self.seconds

    async def sleep(self, seconds):
        if seconds > 1:
            await asyncio.Event().wait()
        self.seconds += seconds
        self.responder.on_changes(change for _, changes in self.etcd.log for change in changes)
        await self.responder.run_pass()

    def turn(self, name, role="node", socket=Path("/nonexistent")):
        env = SetupEnv(clock=self, report=print, progress=print)
        return aclosing(Turn(env, self.etcd.client(), KEYS, role, name, socket))
