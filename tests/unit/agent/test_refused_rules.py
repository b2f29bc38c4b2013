"""A request whose rules the kernel refuses is left out, fails closed and is reported, and the others go on."""

import re
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dataplane.errors import KernelRefused, KernelTimeout
from dataplane.model import KernelState
from dataplane.nft.forwarding import mapping_rules
from dataplane.nft.owned import RulesRefused
from dataplane.nft.rules import base_chain, outline_of, ruleset_of
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from fsm.records.two_way import public_ports
from orchestrator.agent.controller import DesiredState, merge_desired
from orchestrator.agent.rules.isolation import RETRY_S, RuleIsolation
from orchestrator.agent.rules.requests import MAX_TRIALS, Request, RuleSource, faults_of
from orchestrator.edge.mapping_rules import MappingRules

REASON = "the kernel lacks the module nft_x"
OPEN = PortMapping("", "tcp", 80, 80, "10.79.0.1")
OTHER = PortMapping("", "tcp", 22, 22, "10.79.0.2")
SOURCES = {4: "192.0.2.1"}
CORE = DesiredState(KernelState(nft=ruleset_of(base_chain("c", "filter", "input", 0, ["core"]))))


class Agent:
    """An edge's mappings and a core, on a kernel that refuses the rule sets for which `refuses` is true."""

    def __init__(self, *words):
        self.refuses = lambda ruleset: any(word in ruleset for word in words)
        self.table, self.error, self.now, self.trials, self.changes = None, None, 0.0, 0, 0
        self.states = {"core": CORE}
        clock = SimpleNamespace(now=lambda: self.now)
        self.rules = RuleIsolation(lambda: self, clock, lambda: self.states, self.desired, self.on_change)

    def on_change(self):
        self.changes += 1

    def desired(self):
        return merge_desired(self.rules.reduced(self.states))[0].kernel.nft

    async def expose(self, *mappings, source_nat=()):
        table = MappingRules(mappings, "bgplb-", source_nat, ["192.0.2.1"], (), (), {4: "192.0.2.1"}, True)
        source = RuleSource(list(table.requests()), lambda left_out: KernelState(nft=table.render(left_out)))
        self.states = {"core": CORE, "mappings": DesiredState(KernelState(nft=table.render()), rules=source)}
        return await self.rules.ensure()

    def faults(self):
        return [(each.detail.removesuffix(f": {REASON}"), each.prefixes, each.certain) for each in self.rules.faults]

    def forwarded(self):
        return set(re.findall(r"dnat ip to ([\d.]+)", self.table))

    async def refusal_of(self, ruleset):
        self.trials += 1
        return RulesRefused("inet bgplb", KernelRefused(0, "nft"), REASON) if self.refuses(ruleset) else None

    async def ensure(self, ruleset):
        if ruleset == self.table:
            return False
        if error := self.error or await self.refusal_of(ruleset):
            raise error
        self.table = ruleset
        return True

    async def read(self):
        return self.table


async def test_a_port_whose_allow_list_is_refused_is_closed_and_the_others_keep_changing():
    agent = Agent("198.51.100.7")
    await agent.expose(OPEN, OTHER)
    restricted = replace(OTHER, sources=("198.51.100.7/32",))
    await agent.expose(OPEN, restricted)
    assert agent.forwarded() == {OPEN.to}
    assert agent.faults() == [("--allow for 22/tcp is not in force, so the port is closed", ("10.79.0.2/32",), True)]
    (closing,) = (line for line in agent.table.splitlines() if OTHER.to in line)
    assert closing.endswith(" drop"), "the pool address may be routed"
    assert agent.rules.faults[0].mapping == "22/tcp"
    await agent.expose(replace(OPEN, to="10.79.0.3"), restricted)
    assert agent.forwarded() == {"10.79.0.3"}
    agent.table, agent.trials = None, 0
    assert await agent.rules.ensure()
    assert (agent.forwarded(), agent.trials) == ({"10.79.0.3"}, 1), "a flush is repaired without a search"
    await agent.expose(OPEN, OTHER)
    assert (agent.forwarded(), agent.faults(), agent.changes) == ({OPEN.to, OTHER.to}, [], 2)


@pytest.mark.parametrize(("sources", "option"), [((), "--deny"), (("198.51.100.0/24",), "--allow with --deny")])
async def test_a_port_whose_deny_list_is_refused_is_closed(sources, option):
    agent = Agent("198.51.100.7")
    await agent.expose(OTHER, replace(OPEN, sources=sources, deny=("198.51.100.7/32",)))
    assert agent.forwarded() == {OTHER.to}
    assert agent.faults() == [(f"{option} for 80/tcp is not in force, so the port is closed", ("10.79.0.1/32",), True)]


@pytest.mark.parametrize("with_filters", [True, False])
def test_a_refused_request_takes_no_other_filter_or_translation_with_it(with_filters):
    def table(mappings, source_nat):
        return MappingRules(
            mappings, "bgplb-", source_nat, ["192.0.2.1"], [1], ["192.0.2.64/32"], SOURCES, with_filters
        )

    denying = [replace(x, deny=("198.51.100.7/32",), deny_lists=(ListRef("foes"),)) for x in (OPEN, OTHER)]
    kept, dropped = SourceNat("10.79.0.1/32", "192.0.2.1"), SourceNat("10.79.0.9/32", "192.0.2.1")
    udp = PortMapping("", "udp", 53, 53, "10.79.0.4")
    whole = table([*denying, udp], [kept, dropped])
    _, refused_port, *_, refused_outbound = whole.requests()
    mappings, source_nat = [denying[0], udp], [kept, replace(dropped, to="")]
    two_way = public_ports(mappings, source_nat, SOURCES)
    expected = mapping_rules(
        mappings,
        "bgplb-",
        source_nat,
        ["192.0.2.1"],
        [1],
        ["192.0.2.64/32"],
        with_filters=with_filters,
        two_way=two_way,
    )
    rendered = whole.render({refused_port, refused_outbound})
    assert rendered.startswith(expected)
    assert list(outline_of(rendered.removeprefix(expected)).rules) == ["refused"]


async def test_a_table_without_any_rule_needs_no_trial():
    agent = Agent(OPEN.to)
    source = RuleSource([Request("--spread", "it is off")], lambda _: KernelState())
    agent.states = {"only": DesiredState(KernelState(nft=CORE.kernel.nft.replace("core", OPEN.to)), rules=source)}
    await agent.rules.ensure()
    assert (agent.table, len(agent.rules.left_out)) == (None, 1)


async def test_ports_fail_closed_if_nothing_loads_and_another_program_has_replaced_the_table():
    agent = Agent()
    await agent.expose(OPEN)
    agent.refuses, agent.table = lambda _: True, "of another program"
    with pytest.raises(RulesRefused):
        await agent.rules.ensure()
    assert [each.subject for each in agent.rules.left_out] == ["80/tcp"]


async def test_outbound_traffic_is_dropped_without_its_translation():
    agent = Agent("snat ")
    await agent.expose(OPEN, source_nat=[SourceNat("10.79.0.9/32", "192.0.2.1")])
    assert "\tip saddr 10.79.0.9 drop\n" in agent.table
    assert agent.forwarded() == {OPEN.to}


async def test_a_refused_request_returns_by_itself_once_the_kernel_accepts_it():
    agent = Agent(OTHER.to)
    await agent.expose(OPEN, OTHER)
    agent.refuses = lambda _: False
    await agent.rules.retry()
    assert not await agent.rules.ensure()
    agent.now += RETRY_S
    await agent.rules.retry()
    assert await agent.rules.ensure()
    assert (agent.forwarded(), agent.faults()) == ({OPEN.to, OTHER.to}, [])


async def test_a_new_request_never_displaces_one_in_force():
    agent = Agent()
    agent.refuses = lambda ruleset: OPEN.to in ruleset and OTHER.to in ruleset
    await agent.expose(OTHER)
    await agent.expose(OPEN, OTHER)
    assert agent.forwarded() == {OTHER.to}


async def test_a_search_among_many_is_bounded_and_keeps_all_that_worked():
    working = [replace(OPEN, port=1000 + n, end_port=1000 + n, to=f"10.79.1.{n}") for n in range(50)]
    refused = [replace(OPEN, port=2000 + n, end_port=2000 + n, to=f"10.79.2.{n}") for n in range(100)]
    agent = Agent("10.79.2.")
    await agent.expose(*working)
    await agent.expose(*refused, *working)
    assert agent.forwarded() == {each.to for each in working}
    assert agent.trials <= MAX_TRIALS + 10
    named = {prefix for _, prefixes, certain in agent.faults() for prefix in prefixes if certain}
    assert (named, len(agent.faults())) == ({f"{each.to}/32" for each in refused}, 5)
    await agent.expose(*refused, *working, OPEN)
    assert OPEN.to in agent.forwarded(), "a new port does not wait behind the refused ones"


@pytest.mark.parametrize("position", [0, 31, 60])
async def test_a_good_request_among_many_refused_ones_gets_its_turn(position):
    mappings = [replace(OPEN, port=2000 + n, end_port=2000 + n, to=f"10.79.2.{n}") for n in range(60)]
    agent = Agent("10.79.2.")
    await agent.expose(*mappings[:position], OPEN, *mappings[position:])
    for _ in range(4):
        agent.now += RETRY_S
        await agent.rules.retry()
        await agent.rules.ensure()
    assert agent.forwarded() == {OPEN.to}


@pytest.mark.parametrize("is_readable", [True, False])
async def test_a_passing_error_beside_a_standing_table_closes_nothing(is_readable):
    async def unreadable():
        raise agent.error

    agent = Agent()
    agent.table, agent.error = "of the previous process", KernelTimeout("nft", 5)
    agent.read = agent.read if is_readable else unreadable
    with pytest.raises(KernelTimeout):
        await agent.expose(OPEN)
    assert (agent.faults(), agent.rules.left_out) == ([], frozenset())


@pytest.mark.parametrize("failure", ["core", "timeout"])
async def test_if_nothing_loads_the_old_table_serves_and_without_it_no_port_counts_as_served(failure):
    agent = Agent()
    await agent.expose(OPEN)
    if failure == "core":
        agent.refuses = lambda ruleset: "core" in ruleset
    else:
        agent.error = KernelTimeout("nft", 5)
    with pytest.raises((RulesRefused, KernelTimeout)):
        await agent.expose(OPEN, OTHER)
    assert (agent.forwarded(), agent.rules.left_out) == ({OPEN.to}, frozenset())
    stale = ("the port mapping for 22/tcp is not in force, so the previous rules still apply", ("10.79.0.2/32",), False)
    assert agent.faults() == ([stale] if failure == "core" else [])
    agent.table = None
    with pytest.raises((RulesRefused, KernelTimeout)):
        await agent.rules.ensure()
    assert [(x.mapping, x.certain) for x in agent.rules.faults] == [("22/tcp", True), ("80/tcp", True)]
    assert len(agent.rules.left_out) == 2
    assert set(agent.rules.refused.values()) == {REASON if failure == "core" else str(agent.error)}
    agent.refuses, agent.error = lambda _: False, None
    await agent.rules.ensure()
    assert (agent.forwarded(), agent.faults()) == ({OPEN.to, OTHER.to}, [])


def test_a_request_without_an_address_never_blocks_every_pool():
    (fault,) = faults_of({Request("egress", "it is dropped", is_essential=True): REASON})
    assert (fault.certain, fault.detail) == (False, f"egress is not in force, so it is dropped: {REASON}")
