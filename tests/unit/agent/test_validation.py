"""One peer's invalid data does not affect the others, whether it comes from the store or from disk."""

import asyncio
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest

from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool, NodePool, Plan, Tunnel, TunnelConfig
from orchestrator.agent.problems import MAX_CHARS, Problems
from orchestrator.agent.validation import check_pool, validate_tunnel_config
from orchestrator.edge.state import EdgeState
from orchestrator.gateway.state import NodeState
from orchestrator.process.state_file import save
from tests.support.agents.edge_world import EdgeWorld, command, serving
from tests.support.agents.fakes import MAIL, PARKING, WEB, make_tunnel_config
from tests.support.agents.node_world import NodeWorld, gateway, node_pool
from tests.support.waiting import eventually

GOOD = make_tunnel_config("edge", "edge-1", WEB, MAIL)
DEVICE = attrgetter("slot")
"""Each gateway's tunnel has an interface of its own on an edge."""


def with_bad_tunnel(tunnel_config: TunnelConfig, gateway: int = 1, **fields: Any) -> TunnelConfig:
    """The tunnel configuration with one tunnel's fields replaced."""
    tunnels = list(tunnel_config.tunnels)
    tunnels[gateway] = replace(tunnels[gateway], **fields)
    return replace(tunnel_config, tunnels=tuple(tunnels))


def test_valid_tunnel_config_passes_unchanged() -> None:
    assert validate_tunnel_config(GOOD, TunnelConfig(), DEVICE) == (GOOD, {})


def test_tunnel_config_validation_orders_existing_tunnels_before_new_ones() -> None:
    """BIRD's router id follows from the first one: with another id it would drop all sessions."""
    there, new = GOOD.tunnels
    tunnel_config = replace(GOOD, tunnels=(new, there))
    assert validate_tunnel_config(tunnel_config, replace(GOOD, tunnels=(there,)), DEVICE) == (GOOD, {})


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("public_key", "no key"),
        ("public_key", "x" * 100_000),
        ("public_key", "\N{SNOWMAN}"),
        ("name", ""),
        ("name", "gw\nb"),
        ("slot", -1),
        ("slot", 0),  # another's
        ("port", 0),
        ("port", 10**30),
        ("edge_ipv4", "gw-b.example.org"),
        ("gateway_ipv4", ""),
        ("probe_ipv4", "2001:db8::1"),
        ("edge_ipv6", "192.0.2.1"),
        ("edge_asn", 0),
        ("gateway_asn", 2**32),
        ("edge_index", 64),
    ],
)
def test_validation_drops_only_the_invalid_tunnel(field: str, value: Any) -> None:
    found, faults = validate_tunnel_config(with_bad_tunnel(GOOD, **{field: value}), TunnelConfig(), DEVICE)
    assert [tunnel.name for tunnel in found.tunnels] == ["gw-a"]
    ((place, why),) = faults.items()
    assert place.startswith("tunnel ") and len(why) < 300


def test_out_of_range_settings_keep_their_previous_values() -> None:
    tunnel_config = replace(GOOD, mtu=0, probe_interval_ms=0, hold_time_s=60)
    found, faults = validate_tunnel_config(tunnel_config, replace(GOOD, mtu=1400), DEVICE)
    assert (found.mtu, found.probe_interval_ms, found.hold_time_s) == (1400, GOOD.probe_interval_ms, 60)
    assert faults == {"mtu": "0 is not within 1280 to 65535", "probe_interval_ms": "0 is not within 10 to 10000"}


def test_validation_keeps_only_usable_unicast_lan_peers() -> None:
    endpoints = ("10.10.0.12", "slow.example.org", "127.0.0.1", "224.0.0.1", "0.0.0.0", "2001:DB8::0001", "")
    found, faults = validate_tunnel_config(replace(GOOD, lan_peers=endpoints), TunnelConfig(), DEVICE)
    assert found.lan_peers == ("10.10.0.12", "2001:db8::1")
    assert len(faults) == 5


@pytest.mark.parametrize(
    "pool",
    [
        EdgePool((), "gw-a", 1),
        EdgePool(("192.0.2.1/24",), "gw-a", 1),
        EdgePool(("web",), "gw-a", 1),
        EdgePool(WEB, "gw-a", 10**30),
        EdgePool(WEB, "gw-a", 1, plan=(Plan("gw-b", 2**63, 1),)),
        NodePool((), True, 1),
        NodePool(WEB, True, -1),
        NodePool(WEB, True, 1, serves=-1),
    ],
)
def test_agent_rejects_an_invalid_pool(pool: EdgePool | NodePool) -> None:
    with pytest.raises(ValueError, match=r"prefix|host bits|appear|within"):
        check_pool(pool)


async def test_edge_keeps_serving_when_one_gateways_key_is_invalid(world: EdgeWorld) -> None:
    async with serving(world):
        world.deliver(base=with_bad_tunnel(GOOD, public_key="no key"))
        await eventually(lambda: world.agent_report().problems, "the problem")
        assert world.agent_report().problems == (
            "rejected tunnel gw-b: public_key: 'no key' is not a WireGuard public key: not base64",
        )
        world.deliver(("mail", command("gw-a", 2, MAIL)))
        await world.confirmed(command("gw-a", 2, MAIL), "mail")
        world.deliver(base=GOOD)
        await eventually(lambda: not world.agent_report().problems, "no problem")
        world.deliver(("mail", command("gw-b", 3, MAIL)))
        await world.confirmed(command("gw-b", 3, MAIL), "mail")


async def test_owner_with_an_invalid_new_key_keeps_its_tunnel(world: EdgeWorld) -> None:
    """The invalid key takes effect only once the gateway owns no pool, so clients are not affected."""
    async with serving(world) as agent:
        world.deliver(base=with_bad_tunnel(GOOD, 0, public_key="no key"))
        await eventually(lambda: world.agent_report().problems, "the problem")
        for _ in range(2):
            await agent.runtime.reconcile()
        assert world.kernel.routes_to(WEB[0]) == ["bgplb-g0"]
        assert world.senders(WEB[0]) == {"gw-a"}


async def test_edge_starts_from_a_state_file_with_invalid_entries(world: EdgeWorld) -> None:
    pools = {
        "web": AcceptedCommand(command("gw-a", 3), 101),
        "mail": AcceptedCommand(command("gw-a", 4, ("192.0.2.65/26",)), 102),
    }
    fence = FenceState(pools, {WEB[0]: 3, "192.0.2.65/26": 4})
    save(world.path / "edge.json", EdgeState(PARKING, with_bad_tunnel(GOOD, public_key="no key"), fence))
    async with world.running():
        await world.confirmed(command("gw-a", 3))
        assert world.kernel.routes_to(WEB[0]) == ["bgplb-g0"]
        assert [problem.split(":")[0] for problem in world.agent_report().problems] == [
            "rejected tunnel gw-b", "rejected, in the state file", "rejected, in the state file",
        ]  # fmt: skip
        world.deliver(("mail", command("gw-a", 5, MAIL)))
        await world.confirmed(command("gw-a", 5, MAIL), "mail")


async def test_edge_agent_reports_an_unexpected_exception_and_retries(
    world: EdgeWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_args: object) -> None:
        raise KeyError("something")

    async with serving(world) as agent:
        with monkeypatch.context() as patch:
            patch.setattr(agent.command_queue, "_accept", broken)
            patch.setattr(agent.tunnels, "_ensure", broken)
            patch.setattr(agent.sessions, "set_tunnels", broken)
            world.deliver(("web", command("gw-b", 2)), base=replace(GOOD, mtu=1400))
            await eventually(lambda: len(world.agent_report().problems) == 4, "the problems")
            assert any("commands: KeyError in broken, line" in problem for problem in world.agent_report().problems)
        await world.confirmed(command("gw-b", 2))
        await eventually(lambda: not world.agent_report().problems, "no problem")


async def test_gateway_probes_neither_host_names_nor_its_own_addresses(tmp_path: Path) -> None:
    """Another gateway may claim an address that always answers, such as one of this very machine."""
    world = NodeWorld(tmp_path)
    async with gateway(world):
        tunnel_config = make_tunnel_config("node", "gw-a", WEB)
        world.deliver(
            base=replace(tunnel_config, lan_peers=("gw-b.example.org", "10.10.0.11", "10.77.0.1", "10.10.0.12"))
        )
        await eventually(lambda: "10.10.0.12" in world.lan_probe.watched, "the question")
        assert world.lan_probe.watched == ["10.10.0.12"]
        await eventually(lambda: (r := world.agent_report()) is not None and r.problems, "the problem")
        report = world.agent_report()
        assert report is not None and report.ready
        assert [problem.split(":")[0] for problem in report.problems] == ["rejected LAN address gw-b.example.org"]


async def test_pool_without_prefixes_does_not_block_other_announcements(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    async with gateway(world):
        world.deliver(("mail", node_pool(True, 2, ())))
        await eventually(lambda: (r := world.agent_report()) is not None and r.problems, "the problem")
        world.deliver(("news", node_pool(True, 3, MAIL)))
        await eventually(lambda: world.announced() == {"web", "news"}, "the announcement")


async def test_gateway_starts_from_a_state_file_with_invalid_entries(tmp_path: Path) -> None:
    world = NodeWorld(tmp_path)
    tunnel_config = make_tunnel_config("node", "gw-a", WEB)
    nonsense = replace(
        tunnel_config,
        tunnels=(*tunnel_config.tunnels, replace(tunnel_config.tunnels[0], name="edge-9", edge_index=9, port=-1)),
    )
    save(
        tmp_path / "node.json", NodeState(nonsense, {"web": node_pool(True, 1), "mail": node_pool(True, 1, ("mail",))})
    )
    async with world.running():
        await eventually(
            lambda: (r := world.agent_report()) is not None and r.ready, f"ready; lacking {world.failed()}"
        )
        assert "bgplb-e9" not in {link.name for link in world.kernel.state.links}


def test_agent_truncates_an_overlong_problem_message() -> None:
    problems = Problems(lambda *_args, **_fields: None)
    problems.set("bird", "x" * 1_000_000)
    assert len(problems.messages()[0]) < MAX_CHARS + 20


async def test_agent_error_capture_does_not_swallow_asyncio_cancellation() -> None:
    problems = Problems(lambda *_args, **_fields: None)

    async def work() -> None:
        while True:
            with problems.capture("work"):
                await asyncio.sleep(10)

    task = asyncio.create_task(work())
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def test_validation_covers_every_tunnel_field_but_the_endpoint() -> None:
    """The endpoint is exempt because it may be a host name."""
    from orchestrator.agent.validation import _TUNNEL_CHECKS

    assert set(Tunnel.__dataclass_fields__) - set(_TUNNEL_CHECKS) == {"endpoint"}
