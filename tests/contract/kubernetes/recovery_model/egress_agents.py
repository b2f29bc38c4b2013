"""The egress part of the fake agents: a compute node with every tenant's attachment, and the gateways' flushes."""

import asyncio
from contextlib import suppress

from fsm.egress.view import route_id
from fsm.records import AgentRecord, Attachment, EgressReport, EgressRoute, GatewayEgress
from orchestrator.store.identity.generation import Meta
from orchestrator.store.mirror import Mirror
from orchestrator.store.port import Indeterminate, Put, Unavailable
from orchestrator.store.schema.records import decode, encode
from tests.contract.kubernetes.recovery_model.manifests import VPC
from tests.support.agents.fakes import RealClock, key_of
from tests.support.daemons.fake_agents import KEYS

NODE, GATEWAYS, TENANTS = "node-1", ("gw-a", "gw-b"), 24


class EgressAgents:
    """`on_route(policy, route)` is called for each route that a leader adds or redirects."""

    def __init__(self, store, on_route):
        self._store, self._on_route = store, on_route
        self.routes, self.translations = {}, {}
        self.mirror = Mirror(store, f"{KEYS.prefix}desired/node/", RealClock(), 10.0, self._on_changes)

    def _on_changes(self, changes):
        for change in changes:
            key = KEYS.parse(change.key)
            if key.type == "egress":
                self.translations.pop((key.agent, key.name), None)
                if change.value:
                    self.translations[key.agent, key.name] = decode(change.value, GatewayEgress)
            elif key.type == "tenant" and key.name.startswith("default."):
                before = self.routes.pop(ref := key.name.replace("default.", "policy/"), None)
                if change.value:
                    route = self.routes[ref] = decode(change.value, EgressRoute)
                    if self.mirror.ready.is_set() and (before is None or before.locator != route.locator):
                        self._on_route(ref, route)

    def _reports(self, generation):
        attachments = []
        for number in range(TENANTS):
            route = self.routes.get(f"policy/p{number}")
            installed = route_id(f"default.p{number}", route) if route else ""
            attachments.append(Attachment(VPC, f"p{number}", f"2001:db8:50c1:{number + 1}::", installed))
        reports = {NODE: EgressReport(tuple(attachments), generation=generation)}
        for gateway in GATEWAYS:
            flushed = {name: each.release for (node, name), each in self.translations.items() if node == gateway}
            reports[gateway] = EgressReport(flushed=flushed, generation=generation)
        return [Put(KEYS.observed("node", node, "egress", "node"), encode(each)) for node, each in reports.items()]

    async def run(self):
        await self._store.put(KEYS.agent("node", NODE), encode(AgentRecord(NODE, "node", NODE, "1", key_of(NODE))))
        published, beats = [], 0
        while True:
            beats += 1
            beat = Put(KEYS.heartbeat("node", NODE), encode({"seq": beats}))
            with suppress(Unavailable, Indeterminate):
                meta = await self._store.get(KEYS.meta)
                reports = self._reports(decode(meta.value, Meta).generation if meta else "")
                await self._store.txn([], [beat, *(each for each in reports if each not in published)])
                published = reports
            await asyncio.sleep(0.25)
