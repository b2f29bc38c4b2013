"""Settles which gateways an exposure may use: `--via`, `--lan`, and the LAN that is meant if there are several."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from fsm.keys import MachineKey
from fsm.pool._homes import find_lan, lan_hosts, possible_lans
from fsm.pool.affinity import backend_lan
from fsm.records import EdgeGatewaySpec, PoolRecord, PoolSpec
from fsm.text import name_list
from orchestrator.client.environment import Environment, with_store
from orchestrator.client.errors import BgplbError
from orchestrator.config.cli import CliConfig
from orchestrator.config.problems import quoted
from orchestrator.intent._spelling import tidy
from orchestrator.intent.exposures import ANYONE, Json
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import EDGE_GATEWAY_KIND, Keys
from orchestrator.store.schema.records import RecordError, decode


@dataclass
class Homes:
    """The options of one command, where None is one that was not given. It knows no LAN until `ask` is called."""

    via: str | None = None
    lan: str | None = None
    _learned: EdgeGatewaySpec | None = field(default=None, init=False)
    """The group as the leader has stored it, if its gateways are on several LANs."""
    _records: dict[str, PoolRecord] = field(default_factory=dict, init=False)

    def ask(self, env: Environment, config: Path | None, group: EdgeGatewaySpec) -> None:
        """Read the LANs. Without etcd they stay unknown, and the leader does not place a pool whose LAN is unclear."""

        async def read(store: Store, cli: CliConfig) -> None:
            keys = Keys(cli.etcd.prefix)
            stored = await store.get(keys.spec(EDGE_GATEWAY_KIND, group.name))
            learned = decode(stored.value, EdgeGatewaySpec, stored.key) if stored else group
            if sum(bool(lan.gateways) for lan in learned.lans) > 1:
                self._learned = learned
                for each in (await store.list(keys.prefix_of(MachineKey, "pool"))).items:
                    record = decode(each.value, PoolRecord, each.key)
                    self._records[record.name] = record

        if len(group.gateways) > 1:
            with suppress(BgplbError, RecordError):
                with_store(env, config, read)

    def fields(self, group: EdgeGatewaySpec, hosts: Collection[str], before: PoolSpec | None = None) -> Json:
        """Return the changes to the `spec` of a pool with these LAN `hosts`, where None removes a field.

        `before` is the pool that the command changes. Raises ValueError.
        """
        if self.via is not None and self.lan is not None:
            raise ValueError("give either --via or --lan")
        if self.lan is not None:
            return {"gateways": None, "lan": self._checked_lan(group, self.lan)}
        lifts = self.via is not None and tidy(self.via) == ANYONE and ANYONE not in group.gateways
        if self.via is not None and not lifts:
            return {"gateways": _parse_via(self.via, group), "lan": None}
        if before is not None and not lifts and (before.gateways or self._stays(before, hosts)):
            return {}
        if self._learned is None or not hosts:
            return {"gateways": None, "lan": None}
        lans = possible_lans(self._learned, hosts)
        if len(lans) > 1 or (before is not None and not lifts):
            every = (lan for lan in self._learned.lans if lan.gateways)
            choices = " or ".join(f"--lan {lan.name} (for {name_list(lan.gateways)})" for lan in every)
            text = f"the gateways are on several LANs, and it is unclear on which {name_list(hosts)} is"
            raise ValueError(f"{text}; add {choices}, or name the gateways with --via")
        return {"gateways": None, "lan": lans[0].name}

    def lan_name(self, spec: Mapping[str, object], before: PoolSpec | None = None) -> str:
        """Return the LAN of a manifest's `spec`, or else that of the pool `before`; "" if there is only one LAN."""
        if self._learned is None:
            return ""
        gateways = spec.get("gateways")
        if name := gateways[0] if isinstance(gateways, list) and gateways else spec.get("lan"):
            return lan.name if (lan := find_lan(self._learned, str(name))) else ""
        return backend_lan(before, self._learned, self._records) if before else ""

    def networks(self, lan: str) -> tuple[str, ...]:
        found = find_lan(self._learned, lan) if self._learned else None
        return found.networks if found else ()

    def _stays(self, pool: PoolSpec, hosts: Collection[str]) -> bool:
        """Whether the pool can keep its LAN: it has these hosts already, or they may be on that LAN too."""
        known = {*lan_hosts(pool), *(each.source for each in pool.outbound_sources)}
        if self._learned is None or not hosts or known.issuperset(hosts):
            return True
        lans = [each.name for each in possible_lans(self._learned, hosts)]
        return self.lan_name({}, pool) in lans

    def _checked_lan(self, group: EdgeGatewaySpec, name: str) -> str:
        known = {*group.gateways, *(lan.name for lan in (self._learned.lans if self._learned else ()) if lan.gateways)}
        if name not in known:
            raise ValueError(f"--lan: {quoted(name)}: must be a gateway or a LAN; there are: {name_list(known)}")
        return name


def _parse_via(text: str, group: EdgeGatewaySpec) -> list[str]:
    names = [each.strip() for each in tidy(text).split(",")]
    for index, name in enumerate(names):
        if name in names[:index]:
            raise ValueError(f"--via: {quoted(text)}: must name each gateway once, but has {name} twice")
        if name not in group.gateways:
            rule = f"gateways that have joined, separated by commas, or '{ANYONE}'"
            raise ValueError(f"--via: {quoted(name)}: must be {rule}; there are: {name_list(group.gateways)}")
    return names
