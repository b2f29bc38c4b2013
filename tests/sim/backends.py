"""Trials of a pool with a backup backend. A story, chosen by the seed, is followed by random changes. Besides S1 to S5:

K1  The backend that the owners' rules lead to changes when the story says so, and at no other time.
K2  The pool moves only if the story says so.
K3  At rest, clients get the primary if any gateway reaches it, and otherwise the backup if any reaches that.
"""

import re
from contextlib import contextmanager
from dataclasses import replace
from random import Random

from dataplane.nft.rules import outline_of
from dataplane.probe.service import CheckResult
from fsm.backend.table import HOLD_DOWN_S, MAX_WAIT_S
from fsm.records.forwarding import Forward
from fsm.shards import shard_names
from orchestrator.gateway import forwards, service_checks
from tests.sim.moves import address
from tests.sim.row_coverage import Step
from tests.sim.shards import ShardInstallation, ShardTrial
from tests.sim.virtual_time import current_host

A, B = "10.10.0.20", "10.10.0.21"
SWITCH_S, RETURN_S, TICK_S = 5, HOLD_DOWN_S.first + 5, 0.25
CHANGES, CHANGE_S = 8, 6.0


class BackendProbe:
    """Replaces `ForwardProbe`. It reaches the host to which the gateway's rules lead."""

    def __init__(self, forward, *_settings, **_options):
        self._address = forward.address

    async def run(self, _timeout_s, **_options):
        gateway = current_host()
        host = destination(gateway, self._address)
        return CheckResult("" if host and (gateway.name, host) not in gateway.world.unreachable else "refused")


def destination(gateway, requested):
    rules = outline_of(gateway.kernel.ruleset or "").rules.get("forwards", ())
    return next((re.search(r"dnat ip to ([\d.]+)", rule)[1] for rule in rules if f"daddr {requested} " in rule), None)


class BackendSite(ShardInstallation):
    def __init__(self, *arguments, **settings):
        super().__init__(*arguments, **settings)
        self.unreachable: set[tuple[str, str]] = set()
        """Pairs of gateway and backend."""

    def owners(self):
        return [self.gateways[self.record(name).owner] for name in shard_names(self.pools["p1"])]

    def standbys(self):
        return [each for each in self.gateways.values() if each not in self.owners()]

    def in_use(self):
        return {destination(each, address(self.pools["p1"])) for each in self.owners()}

    def stop(self, backend, *gateways):
        self.unreachable |= {(each.name, backend) for each in gateways or self.gateways.values()}

    def resume(self, backend):
        self.unreachable = {pair for pair in self.unreachable if pair[1] != backend}

    def reaches(self, backend, within_s):
        end_s = self.loop.now + within_s
        while self.in_use() != {backend}:
            if self.loop.now >= end_s:
                return self.report_violation(f"K1: after {within_s} s, clients get {self.in_use()}, not {backend}")
            self.run(TICK_S)

    def stays(self, backend, seconds, tick_s=TICK_S):
        for _ in range(int(seconds / tick_s)):
            self.run(tick_s)
            if self.in_use() != {backend}:
                return self.report_violation(f"K1: clients get {self.in_use()} while they should get {backend}")

    @contextmanager
    def moves(self, expected):
        made = []

        def entered(_, entry):
            if entry.target and entry.owner and entry.from_state == "ActiveHealthy":
                made.append(entry.cause)

        self.on_entry.append(entered)
        yield
        self.on_entry.remove(entered)
        if bool(made) != expected:
            self.report_violation(f"K2: the moves were {made}")


def primary_dies(site):
    with site.moves(False):
        site.stop(A)
        site.reaches(B, SWITCH_S)
        site.stays(B, site.random.uniform(5, 20))
        site.resume(A)
        site.stays(B, HOLD_DOWN_S.first)
        site.reaches(A, RETURN_S)
        site.stays(A, 15)


def primary_dies_without_etcd(site):
    site.etcd.up = False
    site.run(site.random.uniform(0, 15))
    primary_dies(site)
    site.etcd.up = True


def only_the_owner_misses_the_primary(site):
    with site.moves(True):
        site.stop(A, owner := site.owners()[0])
        site.stays(A, 8, tick_s=0.005)  # a move would soon hide a switch
        site.stays(A, 20)
    if owner in site.owners():
        site.report_violation(f"K2: the pool is still on {owner.name}")


def only_the_owner_misses_it_without_a_leader(site):
    for host in site.orchestrators.values():
        host.kill()
    site.stop(A, site.owners()[0])
    site.reaches(B, SWITCH_S)
    site.stays(B, 15)
    with site.moves(True):
        for host in site.orchestrators.values():
            host.start()
        site.reaches(A, 30)
        site.stays(A, 15)


def the_leader_dies_after_its_advice(site):
    site.stop(A, site.owners()[0])
    site.run(1.5)
    for host in site.orchestrators.values():
        host.kill()
    site.reaches(B, SWITCH_S + MAX_WAIT_S)
    for host in site.orchestrators.values():
        host.start()


def only_the_owner_misses_it_and_cannot_leave(site):
    if is_held := site.random.random() < 0.5:
        site.submit("hold", "p1")
    for gateway in () if is_held else site.standbys():
        site.submit("gateway-drain", gateway.name)
    site.run(3)
    with site.moves(False):
        site.stop(A, site.owners()[0])
        site.reaches(B, SWITCH_S)
        site.stays(B, 15)


def both_die(site):
    first, second = site.random.sample((A, B), 2)
    with site.moves(False):
        site.stop(first)
        site.run(site.random.choice((0, 1, 2, 8)))
        site.stop(second)
        site.run(15)
        site.resume(recovered := site.random.choice((A, B)))
        site.reaches(recovered, SWITCH_S)
        site.stays(recovered, 20)


def the_backup_dies_during_the_hold_down(site):
    with site.moves(False):
        site.stop(A)
        site.run(10)
        site.resume(A)
        site.run(site.random.uniform(1, 6))
        site.stop(B)
        site.reaches(A, SWITCH_S)
        site.stays(A, 20)


def primary_flaps(site):
    """It is up for 25 s at a time, which only the first hold-downs allow."""
    with site.moves(False):
        for flap in range(6):
            site.stop(A)
            site.reaches(B, SWITCH_S)
            site.stays(B, 4)
            site.resume(A)
            site.run(25) if flap < 2 else site.stays(B, 25)


def a_new_standby_follows_the_owner(site):
    """The standbys were away, and have never seen the primary fail. The owner's hold-down is 40 s."""
    for gateway in site.standbys():
        gateway.kill()
    for _ in range(3):
        site.reaches(A, 30)
        site.stop(A)
        site.run(8)
        site.resume(A)
    for gateway in site.standbys():
        gateway.start()
    site.stays(B, 25)
    if (used := {destination(each, address(site.pools["p1"])) for each in site.standbys()}) != {B}:
        site.report_violation(f"K1: a failover would lead to {used}")
    site.reaches(A, 25)
    site.run(2)
    if (used := {destination(each, address(site.pools["p1"])) for each in site.standbys()}) != {A}:
        site.report_violation(f"K1: after the return, a failover would lead to {used}")


def owner_restarts_on_the_backup(site):
    site.stop(A)
    site.reaches(B, SWITCH_S)
    site.stays(B, 5)
    site.owners()[0].kill_and_start()
    site.stays(B, 15)
    site.etcd.up = False
    site.owners()[0].kill_and_start()
    site.stays(B, 15)
    site.etcd.up = True


STORIES = (
    (primary_dies, {}),
    (primary_dies_without_etcd, {}),
    (only_the_owner_misses_the_primary, {"spread": 1}),
    (only_the_owner_misses_it_without_a_leader, {"spread": 1}),
    (the_leader_dies_after_its_advice, {"spread": 1}),
    (only_the_owner_misses_it_and_cannot_leave, {"spread": 1}),
    (both_die, {}),
    (the_backup_dies_during_the_hold_down, {}),
    (primary_flaps, {}),
    (a_new_standby_follows_the_owner, {"spread": 1, "preempt": False}),
    (owner_restarts_on_the_backup, {}),
    (primary_dies, {"gateways": 1, "spread": 1}),
)
"""Each story, and the settings that it needs. The other settings are random."""


def toggle_at_one_gateway(context):
    context.world.unreachable ^= {(context.gateway().name, context.random.choice((A, A, B)))}


def toggle_everywhere(context):
    site = context.world
    (site.stop if context.random.random() < 0.5 else site.resume)(context.random.choice((A, A, B)))


OWN_STEPS = {step.__name__: step for step in (toggle_at_one_gateway, toggle_everywhere)}
KINDS = (*OWN_STEPS, *OWN_STEPS, "drain", "power_cut", "kill_agent", "etcd_down", "kill_all_orchestrators", "freeze")


class BackendTrial(ShardTrial):
    STEPS = ShardTrial.STEPS | OWN_STEPS

    def _draw(self):
        random = Random(f"{self.seed} backends")
        self.story, needed = STORIES[self.seed % len(STORIES)]
        size = {"gateways": random.choice((2, 3)), "edges": 1, "pools": 1}
        size |= {"spread": random.choice((1, 1, 2)), "preempt": random.random() < 0.5}
        return size | needed, [Step(random.choice(KINDS)) for _ in range(CHANGES)]

    def _install(self, folder, size):
        service_checks.ForwardProbe, forwards.delete_unanswered = BackendProbe, lambda _: None
        site = BackendSite(self.seed, folder, preempt_delay_s=5, **{k: v for k, v in size.items() if k != "spread"})
        forward = Forward(address(site.pools["p1"]), "tcp", 80, 80, A, 80, backup=B, backup_port=80)
        site.pools["p1"] = replace(site.pools["p1"], forwards=(forward,), spread=size["spread"])
        site.publish()
        return site

    def _inject_faults(self):
        site = self.world
        for gateway in site.gateways.values():  # so that their checks run at different moments
            site.run(site.random.uniform(0, 2))
            gateway.kill_and_start()
        site.run(60)
        self.story(site)
        self._heal()
        for number, step in self.steps.items():
            self._run_step(number, step, "p1")
            site.run(site.random.uniform(0, CHANGE_S))
        site.run(CHANGE_S)
        self._await_rest()

    def _await_rest(self):
        site = self.world
        reached = [x for x in (A, B) if any((name, x) not in site.unreachable for name in site.gateways)]
        quiet_s, end_s = site.loop.now, site.loop.now + 2 * HOLD_DOWN_S.longest
        while reached and site.loop.now < quiet_s + 30:
            site.run(1)
            if site.in_use() != {reached[0]} or any((x.name, reached[0]) in site.unreachable for x in site.owners()):
                quiet_s = site.loop.now
            if quiet_s > end_s:
                owners = [each.name for each in site.owners()]
                return site.report_violation(f"K3: {owners} use {site.in_use()}; unreachable: {site.unreachable}")
