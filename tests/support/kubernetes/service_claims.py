"""A leader that keeps the claims of Services."""

from dataclasses import replace
from types import SimpleNamespace

from fsm.records.claims import Claim
from orchestrator.kube.api.resources import Metadata, Object
from orchestrator.kube.services.allocation import ANNOTATE, PoolLookup, ServiceController
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION
from orchestrator.store.claims import ClaimBook
from tests.support.kubernetes.services import OLD, POOL

SHOP = "Service/shops/shop"


class Leader:
    """A Service controller whose claims say that `shop` had OLD."""

    def __init__(self, pool=POOL, pool_uid="new", status=None):
        self.pool, self.book = pool, ClaimBook()
        self.book.put(SHOP, Claim((OLD,), "web", uid="old", created="2030", version=100, pool_uid="old"))
        obj = Object(Metadata("web", uid=pool_uid), status=status or {})
        pools = PoolLookup(
            {"web": pool}.get, bool, lambda: ("", ""), "", lambda _: obj.status, self.book, lambda _: obj
        )
        self.ranges, pools = [], replace(pools, metallb_ranges=lambda _: self.ranges, all_accepted=lambda: [pool])
        api, clock = SimpleNamespace(in_group=str, group="networking.example.net"), SimpleNamespace(now=float)
        self.controller = ServiceController(api, clock, lambda: 1, print, pools, list)

    async def lists(self, *services, now_s=0.0):
        await self.controller.informer._replace_cache({("shops", x.metadata.name): x for x in services}, "1")
        self.controller.claim_sync.tick([self.pool], now_s)
        return self.controller.offer("web")

    def watches(self, new):
        objects, key = self.controller.informer.objects, ("shops", new.metadata.name)
        old, objects[key] = objects.get(key), new
        self.controller._on_service(old, new)

    def annotation(self, name, annotation=ADDRESSES_ANNOTATION):
        bodies = (write.body for write in self.controller._plan((ANNOTATE, f"shops/{name}")))
        return next((body["metadata"]["annotations"].get(annotation) for body in bodies if "metadata" in body), None)
