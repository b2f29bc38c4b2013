"""Notifiers on a fake store, with a manual clock and a transport that records its jobs."""

import asyncio
import json
from itertools import count

from orchestrator.notify import state
from orchestrator.notify.jobs import Result
from orchestrator.notify.notifier import Notifier
from tests.support.leader.model import KEYS, World

SECRET = "hunter2"


class NotifyingSite:
    """Orchestrators that share a store, a status and two receivers."""

    def __init__(self, folder):
        self.folder, self.world = folder, World()
        self.clock, self.ids = self.world.clock, count()
        self.leader, self.etcd_up, self.running = "orch-1", True, {}
        self.sent, self.attempts, self.failing, self.hanging = [], [], set(), set()
        self.rejected_type = ""
        self.show("OK")
        self.configure("phone", "mail")
        self.start("orch-1")

    def configure(self, *names, **fields):
        file = self.folder / "notifications.yaml"
        entries = [{"name": name, "url": f"http://127.0.0.1/{SECRET}", **fields} for name in names]
        file.write_text(json.dumps({"receivers": entries}))
        file.chmod(0o600)

    def show(self, word, owner="gw-a", dead=(), condition=None, pools=("web",)):
        conditions = [{"type": condition, "message": ""}] if condition else []
        pool = {"state": "ActiveHealthy", "owner": owner, "conditions": conditions, "last_move": {"cause": "bfd down"}}
        gateway = {"drained": False, "leaving": False, "not_ready": [], "evidence": {}}
        self.status = {
            "verdict": {"word": word, "text": "summary", "reasons": [f"gateway {name} is dead" for name in dead]},
            "pools": [{"name": name, **pool} for name in pools],
            "gateways": [
                {"name": name, "ready": name not in dead, "judgement": "dead" if name in dead else "healthy", **gateway}
                for name in ("gw-a", "gw-b")
            ],
        }

    def start(self, name):
        site, key = self, KEYS.notifications

        class View:
            def leads(self):
                return site.etcd_up and site.leader == name

            def follows(self):
                return site.etcd_up and site.leader not in (None, name)

            def store_is_current(self):
                return site.etcd_up

            async def assessed(self):
                if site.etcd_up:
                    return {"store": {"age_ms": 0}} | site.status
                return site.status | {"store": {"age_ms": 9000}, "verdict": {"word": "UNKNOWN", "text": "stale"}}

        server = self.world.server
        shared = state.SharedState(self.folder / f"{name}.json", server.client(), key, lambda: server.items.get(key))
        self.running[name] = Notifier(
            name,
            self.folder / "notifications.yaml",
            View(),
            shared,
            self.transport,
            self.clock,
            lambda: round(self.clock.now() * 1000),
            lambda: str(next(self.ids)),
        )

    async def transport(self, jobs, timeout_s):
        for job in sorted(jobs, key=lambda job: job.receiver in self.hanging):
            if job.action == "check":
                yield Result(job.receiver, recipients=1)
                continue
            self.attempts.append(job.receiver)
            while job.receiver in self.hanging:
                await asyncio.sleep(0.001)
            if job.message.get("type") == self.rejected_type:
                yield Result(job.receiver, "HTTP status 400", rejected=True, recipient=job.recipient)
                continue
            if job.receiver not in self.failing:
                self.sent.append(job)
            yield Result(
                job.receiver, "HTTP status 500" if job.receiver in self.failing else "", recipient=job.recipient
            )

    async def run(self, seconds, step_s=1):
        for _ in range(0, seconds, step_s):
            self.clock.seconds += step_s
            for notifier in self.running.values():
                await notifier.tick()
                if notifier._batches:
                    await asyncio.wait(notifier._batches, timeout=0.02 if self.hanging else None)

    def events(self, receiver="phone"):
        return [job.message["event"] for job in self.sent if job.receiver == receiver]

    def verdicts(self, receiver="phone"):
        return [event["verdict"] for event in self.events(receiver)]

    def report(self, receiver):
        return next(each for each in self.running["orch-1"].report()["receivers"] if each["name"] == receiver)
