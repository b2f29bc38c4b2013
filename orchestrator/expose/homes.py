"""Settles which gateways an exposure may use: `--via`, `--lan`, and the LAN that is meant if there are several."""

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from fsm.keys import MachineKey
from fsm.overlap import intersects, span
from fsm.pool.affinity import backend_lan
from fsm.pool.homes import find_lan, lan_hosts, possible_lans
from fsm.records import EdgeGatewaySpec, PoolRecord, PoolSpec
from fsm.records.lans import MAX_NETWORKS, Lan
from fsm.same_service import place_of
from fsm.text import name_list
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError
from orchestrator.config.cli import CliConfig
from orchestrator.config.problems import quoted
from orchestrator.expose.host_routes import host_routes
from orchestrator.manifests.addresses import tidy
from orchestrator.manifests.exposures import ANYONE
from orchestrator.manifests.manifests import EIPPool
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import EDGE_GATEWAY_KIND, Keys
from orchestrator.store.schema.records import RecordError, decode


class Place(NamedTuple):
    """The fields of a pool that limit its gateways. It has at most one of them."""

    gateways: tuple[str, ...] = ()
    lan: str = ""

    @classmethod
    def of(cls, pool: EIPPool) -> Place:
        return cls(pool.spec.gateways, pool.spec.lan or "")

    def applied(self, pool: EIPPool) -> EIPPool:
        return pool.with_spec(gateways=self.gateways or None, lan=self.lan or None)


@dataclass
class Homes:
    """It knows no LAN until `ask` is called. `via` and `lan` are a command's options, or None if they are left out."""

    _stored: EdgeGatewaySpec | None = field(default=None, init=False)
    """The group as the leader has stored it."""
    _records: dict[str, PoolRecord] = field(default_factory=dict, init=False)
    _has_read: bool = field(default=False, init=False)
    _read_later: Callable[[], None] | None = field(default=None, init=False)
    """A single gateway has a single LAN, which few commands need to know."""

    @property
    def _learned(self) -> EdgeGatewaySpec | None:
        """The stored group, if its gateways are on several LANs."""
        return self._stored if self._stored and sum(bool(lan.gateways) for lan in self._stored.lans) > 1 else None

    def ask(self, env: Environment, config: Path | None, group: EdgeGatewaySpec) -> None:
        """Read the LANs. Without etcd they stay unknown, and the leader does not place a pool whose LAN is unclear."""

        async def read(store: Store, cli: CliConfig) -> None:
            keys = Keys(cli.etcd.prefix)
            stored = await store.get(keys.spec(EDGE_GATEWAY_KIND, group.name))
            self._stored = decode(stored.value, EdgeGatewaySpec, stored.key) if stored else group
            if self._learned is not None:
                for each in (await store.list(keys.prefix_of(MachineKey, "pool"))).items:
                    record = decode(each.value, PoolRecord, each.key)
                    self._records[record.name] = record

        self._read_later = partial(with_store, env, config, read) if len(group.gateways) == 1 else None
        with suppress(BgplbError, RecordError):
            if len(group.gateways) > 1:
                with_store(env, config, read)
            self._has_read = True

    def networks_without(self, host: str) -> list[str]:
        """Return the gateways' networks of this IP version, if they are all known and none has the address `host`."""
        if read := self._read_later:
            self._read_later = None
            with suppress(BgplbError, RecordError):
                read()
        if self._stored is None or self._stored.lan_unknown:
            return []
        lans = [lan for lan in self._stored.lans if lan.gateways]
        networks = {each for lan in lans for each in lan.networks if (":" in each) == (":" in host)}
        is_complete = all(0 < len(lan.networks) < MAX_NETWORKS for lan in lans)
        return sorted(networks) if is_complete and not any(intersects(span(x), span(host)) for x in networks) else []

    def place_for(
        self,
        group: EdgeGatewaySpec,
        hosts: Collection[str],
        before: PoolSpec | None = None,
        *,
        via: str | None,
        lan: str | None,
    ) -> Place | None:
        """Return the place of a pool with these LAN `hosts`, or None if the pool `before` keeps its own.

        Raises ValueError.
        """
        if via is not None and lan is not None:
            raise ValueError("give either --via or --lan")
        if lan is not None:
            return Place(lan=self._stable_name(self._checked_lan(group, lan)))
        lifts = via is not None and tidy(via) == ANYONE and ANYONE not in group.gateways
        if via is not None and not lifts:
            return Place(gateways=_parse_via(via, group))
        if before is not None and not lifts and (before.gateways or self._stays(before, hosts)):
            return None
        if self._learned is None or not hosts:
            return Place()
        lans = possible_lans(self._learned, hosts)
        if len(lans) > 1 or (before is not None and not lifts):
            choices = _choices(each for each in self._learned.lans if each.gateways)
            text = f"the gateways are on several LANs, and it is unclear on which {name_list(hosts)} is"
            raise ValueError(f"{text}; add {choices}, or name the gateways with --via")
        return Place(lan=lans[0].name)

    def is_placed_by_choice(self, pool: PoolSpec, hosts: Collection[str]) -> bool:
        """Whether an option has placed the pool. With several LANs, it may have got that of its `hosts` by itself."""
        has_one_lan = self._has_read and self._learned is None
        return bool(pool.gateways or (pool.lan and (has_one_lan or not hosts)))

    def lan_name(self, place: Place | None, before: PoolSpec | None) -> str:
        """Return the LAN of a place, or else that of the pool `before`; "" if there is only one LAN."""
        if self._learned is None:
            return ""
        if place is not None and (name := place.gateways[0] if place.gateways else place.lan):
            return lan.name if (lan := find_lan(self._learned, name)) else ""
        return backend_lan(before, self._learned, self._records) if before else ""

    def may_join(self, pool: PoolSpec, place: Place | None) -> bool:
        """Whether a new port or source with this place may be added to `pool`, which must not change its house."""
        gateways, name = place or Place()
        if not (gateways or name) or (gateways, name) == (pool.gateways, pool.lan):
            return True
        if self._stored is None or (lan := find_lan(self._stored, name or gateways[0])) is None:
            return False
        return backend_lan(pool, self._stored, self._records) == lan.name

    def pools_by_lan(self, pools: Iterable[PoolSpec]) -> dict[str, list[PoolSpec]]:
        """Return the pools that may reach the hosts of each LAN. The only LAN has the name ""."""
        if (group := self._learned) is None:
            return {"": list(pools)}
        found: dict[str, list[PoolSpec]] = {lan.name: [] for lan in group.lans if lan.gateways}
        for pool in pools:
            names = pool.gateways or [backend_lan(pool, group, self._records)]
            for lan in {each.name for name in names if (each := find_lan(group, name))} or found:
                found[lan].append(pool)
        return found

    def place(self, pool: PoolSpec, group: EdgeGatewaySpec) -> frozenset[str]:
        """Return the gateways that reach the pool's hosts; see `fsm.same_service.place_of`."""
        if self._learned is None or self._learned.name != group.name:
            return place_of(group, "")
        return place_of(self._learned, backend_lan(pool, self._learned, self._records))

    def pools_at(
        self, group: EdgeGatewaySpec, host: str, pools: Iterable[PoolSpec], name: str | None
    ) -> list[PoolSpec]:
        """Return the pools from which a host's script is made. Raises ValueError if that depends on an unclear LAN.

        `name` is the value of --lan. Another house may have the same address, and its routes would lead nowhere.
        """
        by_lan = self.pools_by_lan(pools)
        if self._learned is None:
            if name is not None and not self._has_read:
                raise ValueError("--lan: the LANs cannot be read while etcd is down")
            return by_lan[""]
        if name is not None:
            if (lan := find_lan(self._learned, self._checked_lan(group, name))) is None:
                raise ValueError(f"--lan: the LAN of {name} is not known yet; see 'bgplb status'")
            return by_lan[lan.name]
        lans = possible_lans(self._learned, [host])
        if len({host_routes(host, by_lan[lan.name], group.device_mtu) for lan in lans}) > 1:
            raise ValueError(f"the script depends on the LAN on which {host} is; add {_choices(lans)}")
        return by_lan[lans[0].name]

    def networks(self, lan: str) -> tuple[str, ...]:
        found = find_lan(self._learned, lan) if self._learned else None
        return found.networks if found else ()

    def _stays(self, pool: PoolSpec, hosts: Collection[str]) -> bool:
        """Whether the pool can keep its LAN: it has these hosts already, or they may be on that LAN too."""
        known = {*lan_hosts(pool), *(each.source for each in pool.outbound_sources)}
        if self._learned is None or not hosts or known.issuperset(hosts):
            return True
        lans = [each.name for each in possible_lans(self._learned, hosts)]
        return self.lan_name(None, pool) in lans

    def _stable_name(self, name: str) -> str:
        """Return the name of the LAN itself if it is known, because a gateway may be carried to another house."""
        return lan.name if self._stored and (lan := find_lan(self._stored, name)) else name

    def _checked_lan(self, group: EdgeGatewaySpec, name: str) -> str:
        known = {*group.gateways, *(lan.name for lan in (self._learned.lans if self._learned else ()) if lan.gateways)}
        if name not in known:
            raise ValueError(f"--lan: {quoted(name)}: must be a gateway or a LAN; there are: {name_list(known)}")
        return name


def _choices(lans: Iterable[Lan]) -> str:
    return " or ".join(f"--lan {lan.name} (for {name_list(lan.gateways)})" for lan in lans)


def _parse_via(text: str, group: EdgeGatewaySpec) -> tuple[str, ...]:
    names = [each.strip() for each in tidy(text).split(",")]
    for index, name in enumerate(names):
        if name in names[:index]:
            raise ValueError(f"--via: {quoted(text)}: must name each gateway once, but has {name} twice")
        if name not in group.gateways:
            rule = f"gateways that have joined, separated by commas, or '{ANYONE}'"
            raise ValueError(f"--via: {quoted(name)}: must be {rule}; there are: {name_list(group.gateways)}")
    return tuple(names)
