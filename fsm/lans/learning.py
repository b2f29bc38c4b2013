"""Learns an EdgeGateway's LANs from its gateways' evidence and surveys, and says where each gateway is.

Proof that gateways are together counts at once. Silence counts only after a complete survey, and only against a
gateway that is new or has another router than before. So no failure splits a LAN.

In a survey, the running gateways send beacons to each other. It keeps no state, so a new leader continues it. Its ID is
derived from all that could change the result: a gateway that restarts, or finds itself elsewhere, invalidates it.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from itertools import count

from fsm.lans.links import Witness, components, distinctive, overlap
from fsm.records import EdgeGatewaySpec
from fsm.records.lans import Lan, LanEvidence, LanSurvey, Sighting
from fsm.text import name_list

MAX_ABANDONED = 8
"""How many LANs without a gateway are remembered."""
MAX_NETWORKS = 32
_MAX_NAME_LENGTH = 63
_NAME = re.compile(r"[a-z0-9]([-a-z0-9.]{0,61}[a-z0-9])?")


@dataclass(eq=False)
class _Draft:
    """A `Lan` under revision."""

    name: str
    gateways: list[str] = field(default_factory=list)
    networks: tuple[str, ...] = ()
    routers: dict[str, set[str]] = field(default_factory=dict)
    awaited: set[str] = field(default_factory=set)


def learn(
    group: EdgeGatewaySpec, witnesses: Mapping[str, Witness], untold: Collection[str], now_ms: int
) -> tuple[EdgeGatewaySpec, dict[str, LanSurvey]]:
    """Return `group` with its LANs brought up to date, and the survey in which each gateway is to take part.

    `witnesses` are its running gateways, and `untold` those last seen without evidence. Such a gateway stays in
    `lan_unknown` until it is decided, so that its upgrade takes no pool from it.
    """
    progress = survey_progress(witnesses, now_ms)
    revision = _Revision(group, witnesses, is_surveyed=not progress.waiting_for)
    for linked in components(witnesses, progress.id, revision.may_route, revision.trusts_router):
        revision.place(linked)
    lans = revision.result()
    decided = {name for lan in lans for name in lan.gateways}
    unknown = tuple(x for x in group.gateways if x not in decided and (x in untold or x in group.lan_unknown))
    if (lans, unknown) != (group.lans, group.lan_unknown):
        group = replace(group, lans=lans, lan_unknown=unknown)
    return group, progress.requests(witnesses) if revision.has_questions() else {}


class _Revision:
    def __init__(self, group: EdgeGatewaySpec, witnesses: Mapping[str, Witness], *, is_surveyed: bool) -> None:
        self._group, self._witnesses, self._is_surveyed = group, witnesses, is_surveyed
        self._lans = [_Draft(lan.name, [], lan.networks, {}, set(lan.awaited)) for lan in group.lans]
        self._lan_of: dict[str, _Draft] = {}
        listed = set(group.gateways)
        for lan, draft in zip(group.lans, self._lans, strict=True):
            for sighting in lan.routers:
                draft.routers.setdefault(sighting.gateway, set()).add(sighting.router)
            for name in filter(listed.__contains__, lan.gateways):
                self._move(name, draft)
        self._declared = {x: lan for lan, names in group.declared_lans.items() for x in names if x in listed}
        self._apply_declarations()
        self._settled = set(filter(self._is_settled, witnesses))
        """The gateways that are where they were, and so show where their LAN is."""

    def _apply_declarations(self) -> None:
        for lan in self._lans:
            if lan.name not in self._group.declared_lans:
                lan.name = self._declared_name(lan)
        for name, lan_name in self._declared.items():
            old = self._lan_of.get(name)
            lan = next((lan for lan in self._lans if lan.name == lan_name), None) or self._add(lan_name)
            if old is not None and old is not lan:
                lan.routers |= {name: old.routers.pop(name)} if name in old.routers else {}
                lan.networks = lan.networks or old.networks
                if old.gateways == [name]:  # it has only been renamed
                    self._lans.remove(old)
            self._move(name, lan)

    def _declared_name(self, lan: _Draft) -> str:
        """Return the new name of a learned LAN that is declared by its first gateway, or by one with the same router.

        Its unlisted gateways thus stay with the listed ones, even if they are off.
        """
        routers = distinctive(lan.routers.get(lan.gateways[0], ())) if lan.gateways else set()
        like_first = (x for x in lan.gateways if x == lan.gateways[0] or routers & lan.routers.get(x, set()))
        name = next((self._declared[x] for x in like_first if x in self._declared), lan.name)
        return lan.name if any(other.name == name for other in self._lans) else name

    def _is_settled(self, name: str) -> bool:
        evidence = self._witnesses[name].evidence
        if name not in self._lan_of or evidence.cut_off:
            return False
        before = self._lan_of[name].routers.get(name, set())
        return not before.isdisjoint(evidence.routers) or not (before or evidence.routers)

    def may_route(self, one: str, other: str) -> bool:
        """Return False if one gateway's subnet exists on the other's LAN too, where it has other hosts."""
        for name, peer in ((one, other), (other, one)):
            lan = self._lan_of.get(peer)
            if lan and name not in lan.gateways and overlap(self._witnesses[name].subnet, lan.networks):
                return False
        return True

    def trusts_router(self, one: str, other: str) -> bool:
        """Return whether two gateways with the same router need no beacon: they were together, or are Nodes."""
        if self._group.pods is not None or one in self._group.lan_unknown or other in self._group.lan_unknown:
            return True
        first, second = (
            self._lan_of[x].name if x in self._lan_of else self._witnesses[x].evidence.remembered for x in (one, other)
        )
        return first == second != ""

    def place(self, linked: list[str]) -> None:
        """Decide on gateways that are proven to be together, as far as the evidence allows."""
        proven = self._proven_lans(linked)
        for name in filter(self._declared.__contains__, linked):
            is_alone = not proven and (self._is_surveyed or not self.has_questions())
            if self._lan_of[name] in proven or is_alone or name not in self._lan_of[name].routers:
                self._record(name)
        movable = [x for x in linked if x not in self._declared]
        movable = [x for x in movable if x not in self._lan_of or not self._witnesses[x].evidence.cut_off]
        if proven:
            if len(proven) > 1 and not self._is_surveyed:
                return
            lan = self._merge(proven)
            for name in movable:
                if name not in self._settled:
                    self._move(name, lan)
                self._record(name)
        elif former := next((self._lan_of[name] for name in linked if name in self._lan_of), None):
            self._place_unsettled(linked, movable, former)
        elif found := self._lan_for_newcomers(linked):
            self._settle(movable, found)

    def _is_stranded(self, name: str) -> bool:
        """Return whether a gateway of a known LAN has lost sight of it, and sees nothing else."""
        evidence = self._witnesses[name].evidence
        return name in self._lan_of and not self._is_settled(name) and (evidence.cut_off or not evidence.routers)

    def _proven_lans(self, linked: Collection[str]) -> list[_Draft]:
        """Return the LANs that have a settled gateway among these, or else one that remembers their router.

        That is weaker evidence, because a router may have been passed on to another house. It does not count against
        the LAN's running gateways, and unites no LANs.
        """
        if proven := [lan for lan in self._lans if self._settled.intersection(lan.gateways, linked)]:
            return proven
        evidence = (self._witnesses[name].evidence for name in linked)
        seen = distinctive(router for each in evidence if not each.cut_off for router in each.routers)
        are_new = not any(name in self._lan_of for name in linked)
        for lan in self._lans:
            running = {x for x in lan.gateways if x in self._witnesses and x not in linked and not self._is_stranded(x)}
            present = {x for x in running if x in self._settled or self._group.lan_of(x) is None}  # or just placed
            objecting = present if are_new else running
            if not objecting and any(seen & routers for routers in lan.routers.values()):
                return [lan]
        return []

    def _place_unsettled(self, linked: list[str], movable: list[str], former: _Draft) -> None:
        """Decide on gateways of the LAN `former` whose router is new: it was replaced, or they were carried away."""
        others = [name for name in former.gateways if name not in linked]
        movable = [name for name in movable if not self._is_stranded(name)]
        if self._settled.intersection(others) and any(name in self._lan_of for name in movable):
            if self._is_surveyed:
                self._settle(movable, self._cluster_lan(linked) or self._add(self._free_name(movable[0])))
            return
        for name in movable:
            if name not in self._lan_of:
                self._move(name, former)
            # Otherwise the question stays open until the others are back, or until all have answered.
            if not others and (self._is_surveyed or len(self._lans) == 1):
                self._record(name)

    def _lan_for_newcomers(self, linked: list[str]) -> _Draft | None:
        """Return the LAN of gateways that nothing links to a known one, or None if it is too early to say."""
        if lan := self._cluster_lan(linked):
            return lan
        if self._lans and (not self._is_surveyed or all(self._witnesses[x].evidence.cut_off for x in linked)):
            return None
        candidates = [lan for lan in self._lans if self._may_be_on(lan, linked)]
        if any(set(lan.gateways).difference(self._group.leaving) for lan in candidates):
            return None
        if len(candidates) == 1:  # its gateways have been removed, so these are taken for their replacement
            return candidates[0]
        return self._add(self._free_name(linked[0]))

    def _cluster_lan(self, linked: Iterable[str]) -> _Draft | None:
        """Return a LAN for Kubernetes nodes. They are apart only if a subnet exists twice: a cluster is routed."""
        if self._group.pods is None:
            return None
        subnets = {prefix for name in linked for prefix in self._witnesses[name].subnet}
        own = [self._lan_of.get(name) for name in linked]
        candidates = sorted((lan for lan in self._lans if lan.gateways), key=lambda lan: lan not in own)
        return None if any(overlap(subnets, lan.networks) for lan in candidates) else next(iter(candidates), None)

    def _may_be_on(self, lan: _Draft, linked: Collection[str]) -> bool:
        """Return whether `lan` has the gateways' range, and neither a gateway nor a router to tell the two apart."""
        if any(x in self._witnesses and not self._is_stranded(x) for x in lan.gateways):
            return False
        own = {router for name in linked for router in self._witnesses[name].evidence.routers}
        known = set[str]().union(*lan.routers.values())
        has_other_router = bool(own and known) and own.isdisjoint(known)
        return not has_other_router and any(overlap(self._witnesses[x].subnet, lan.networks) for x in linked)

    def _merge(self, lans: list[_Draft]) -> _Draft:
        """Unite LANs that have turned out to be one, under a declared or else the oldest name. Declared ones stay."""
        declared = set(self._declared.values())
        kept = next((lan for lan in lans if lan.name in declared), lans[0])
        for lan in lans:
            if lan is not kept and lan.name not in declared:
                for name in list(lan.gateways):
                    self._move(name, kept)
                kept.routers |= lan.routers
                kept.networks += lan.networks
                kept.awaited |= lan.awaited
                self._lans.remove(lan)
        return kept

    def _free_name(self, gateway: str) -> str:
        """Name a new LAN as the gateway remembers it from before a loss of etcd, or else after the gateway."""
        taken = {lan.name for lan in self._lans} | set(self._group.declared_lans)
        remembered = self._witnesses[gateway].evidence.remembered
        if _NAME.fullmatch(remembered) and remembered not in taken:
            return remembered
        numbered = (f"{gateway[: _MAX_NAME_LENGTH - 4].rstrip('.')}-{number}" for number in count(2))
        return gateway if gateway not in taken else next(name for name in numbered if name not in taken)

    def _add(self, name: str) -> _Draft:
        self._lans.append(_Draft(name))
        return self._lans[-1]

    def _settle(self, gateways: Iterable[str], lan: _Draft) -> None:
        for name in gateways:
            self._move(name, lan)
            self._record(name)

    def _move(self, name: str, lan: _Draft) -> None:
        if (old := self._lan_of.get(name)) is not lan:
            if old is not None:
                old.gateways.remove(name)
            lan.gateways.append(name)
            if name in self._witnesses and self._group.lan_of(name) is None:
                lan.awaited.update(self._witnesses[name].evidence.elsewhere)
            self._lan_of[name] = lan

    def _record(self, name: str) -> None:
        """Remember a gateway's surroundings as those of its LAN."""
        lan, evidence = self._lan_of[name], self._witnesses[name].evidence
        if evidence.routers and not evidence.cut_off:
            lan.routers[name] = set(evidence.routers)
        lan.networks += tuple(prefix for prefix in evidence.networks if prefix not in lan.networks)

    def has_questions(self) -> bool:
        """Return whether a survey could change anything."""
        lans = {self._lan_of[name].name for name in self._witnesses if name in self._lan_of}
        if len(lans) > 1 and not lans <= set(self._declared.values()):
            return True
        return not all(x in self._declared or self._is_settled(x) or self._is_stranded(x) for x in self._witnesses)

    def result(self) -> tuple[Lan, ...]:
        forgotten = [lan for lan in self._lans if not lan.gateways][:-MAX_ABANDONED]
        return tuple(self._finished(lan) for lan in self._lans if lan not in forgotten)

    def _finished(self, lan: _Draft) -> Lan:
        """Return the record, without the routers and networks that its present gateways have superseded."""
        routers = {name: lan.routers[name] for name in lan.gateways if lan.routers.get(name)} or lan.routers
        networks: Iterable[str] = lan.networks
        if lan.gateways and all(name in self._witnesses and self._is_settled(name) for name in lan.gateways):
            networks = [prefix for name in lan.gateways for prefix in self._witnesses[name].evidence.networks]
        sightings = tuple(Sighting(name, mac) for name in sorted(routers) for mac in sorted(routers[name]))
        awaited = tuple(name for name in self._group.gateways if name in lan.awaited and name not in self._lan_of)
        return Lan(lan.name, tuple(lan.gateways), tuple(sorted(set(networks))[:MAX_NETWORKS]), sightings, awaited)


REPEAT_MS = 3_600_000
"""How often gateways that are apart or undecided try again, because a route or a firewall may have changed.

Each time wakes an idle site.
"""


@dataclass(frozen=True, slots=True)
class SurveyProgress:
    id: str
    waiting_for: tuple[str, ...]
    """The gateways that have not finished."""
    all_listen: bool

    def requests(self, witnesses: Mapping[str, Witness]) -> dict[str, LanSurvey]:
        """Return what to ask of each gateway. All of them go on until the last one has finished."""
        if not self.waiting_for:
            return {}
        addresses = tuple(sorted({each.address for each in witnesses.values()} - {""}))
        return dict.fromkeys(witnesses, LanSurvey(self.id, addresses, self.all_listen))


def survey_progress(witnesses: Mapping[str, Witness], now_ms: int) -> SurveyProgress:
    """Return the state of the current survey. A lone gateway has nobody to hear, and needs none."""
    inputs = [
        (name, each.address, each.evidence.session, each.evidence.routers, each.evidence.cut_off)
        for name, each in sorted(witnesses.items())
    ]
    id_ = sha256(repr((inputs, now_ms // REPEAT_MS)).encode()).hexdigest()[:16]
    reported = ((name, each.evidence.survey) for name, each in witnesses.items())
    done = {name: result.done for name, result in reported if result is not None and result.id == id_}
    waiting = tuple(name for name in witnesses if not done.get(name)) if len(witnesses) > 1 else ()
    return SurveyProgress(id_, waiting, len(done) == len(witnesses))


def is_undecided(group: EdgeGatewaySpec, gateway: str) -> bool:
    return bool(group.lans) and gateway not in group.lan_unknown and group.lan_of(gateway) is None


def undecided_reason(
    group: EdgeGatewaySpec, gateway: str, evidence: LanEvidence | None, survey: LanSurvey | None
) -> str:
    """Return why a gateway's LAN is not known; "" if it is, or while the gateway is still busy with a `survey`."""
    if evidence is None or not is_undecided(group, gateway):
        return ""
    if survey is not None:
        is_done = evidence.survey is not None and evidence.survey.id == survey.id and evidence.survey.done
        return "another gateway has not finished looking for it" if is_done else ""
    if evidence.cut_off:
        return "its LAN interface is down, or its router does not answer"
    return "no gateway with the same address range is running, and their router does not identify the LAN"


def whereabouts(group: EdgeGatewaySpec, gateway: str) -> str:
    """Return a note on a gateway's LAN if other gateways are, or were, on another one; otherwise ""."""
    if (own := group.lan_of(gateway)) is None or len(group.lans) < 2:
        return ""
    others = name_list(sorted(group.apart_from(gateway))) or "the gateways that were removed"
    return f"this gateway is on the LAN {own.name}, apart from {others}, and is no standby for hosts elsewhere"
