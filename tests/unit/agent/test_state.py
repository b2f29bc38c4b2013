"""An agent's saved state: atomic writes, and one process at a time."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool, Plan
from orchestrator.edge.state import EdgeState, with_tunnel_config, without_idle_tunnels
from orchestrator.gateway.state import NodeState
from orchestrator.process.instance import Instance, InstanceError
from orchestrator.process.state_file import StateFileError, load, save
from tests.support.agents.fakes import WEB, make_tunnel_config
from tests.support.agents.node_world import node_pool

EDGE = EdgeState(
    "parking",
    make_tunnel_config("edge", "edge-1", WEB),
    FenceState({"web": AcceptedCommand(EdgePool(WEB, "gw-a", 3, plan=(Plan("gw-b", 4, 3),)), 17)}, {WEB[0]: 3}),
)
NODE = NodeState(make_tunnel_config("node", "gw-a", WEB), {"web": node_pool(True, 3)}, {"edge-1": "203.0.113.1:51820"})


@pytest.mark.parametrize("state", [EDGE, NODE], ids=["edge", "node"])
def test_agent_state_round_trips_through_its_file(tmp_path: Path, state: object) -> None:
    path = tmp_path / "deep" / "state.json"
    save(path, state)
    assert load(path, type(state), None) == state
    assert path.stat().st_mode & 0o777 == 0o600
    assert [file.name for file in path.parent.iterdir()] == ["state.json"], "and no draft is left"


def test_missing_state_file_gives_the_default(tmp_path: Path) -> None:
    assert load(tmp_path / "none.json", EdgeState, EdgeState("x")) == EdgeState("x")


@pytest.mark.parametrize("damage", [b"", b"{half", b'{"schema": "x"}', b"\xff\xfe", b'{"parking_key": 7}'])
def test_corrupt_state_file_error_names_the_file_and_the_fix(tmp_path: Path, damage: bytes) -> None:
    path = tmp_path / "edge.json"
    path.write_bytes(damage)
    with pytest.raises(StateFileError, match=r"edge\.json") as caught:
        load(path, EdgeState, EdgeState("x"))
    assert "move the file away" in str(caught.value)


def test_failed_state_write_keeps_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "edge.json"
    save(path, EDGE)

    def power_cut(descriptor: int) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fsync", power_cut)
    with pytest.raises(StateFileError, match=r"edge\.json"):
        save(path, EdgeState("other"))
    assert load(path, EdgeState, None) == EDGE


def test_state_file_is_complete_despite_short_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """write(2) may take less than it is given."""
    real = os.write
    monkeypatch.setattr(os, "write", lambda descriptor, data: real(descriptor, bytes(data)[:100]))
    save(tmp_path / "edge.json", EDGE)
    assert load(tmp_path / "edge.json", EdgeState, None) == EDGE


def test_agent_instance_id_persists_and_its_state_dir_admits_only_one_process(tmp_path: Path) -> None:
    first = Instance(tmp_path / "state", lambda: "id-1")
    with pytest.raises(InstanceError, match="another process with this state_dir"):
        Instance(tmp_path / "state", lambda: "id-2")
    first.close()
    assert Instance(tmp_path / "state", lambda: "id-3").id == "id-1"


def test_state_dir_that_is_a_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "state").write_text("")
    with pytest.raises(InstanceError, match="state_dir must be a folder"):
        Instance(tmp_path / "state", lambda: "id-1")


def with_tunnels(state: EdgeState, *gateways: str, **fields: object) -> EdgeState:
    """A tunnel configuration for these gateways only."""
    whole = make_tunnel_config("edge", "edge-1", WEB)
    tunnels = tuple(replace(t, **fields) for t in whole.tunnels if t.name in gateways)  # type: ignore[arg-type]
    return with_tunnel_config(state, replace(whole, tunnels=tunnels), frozenset({"group"}))


def names(state: EdgeState) -> list[str]:
    return [tunnel.name for tunnel in state.base.tunnels]


def test_unconfigured_tunnel_is_retained_while_it_serves_a_pool() -> None:
    alone = with_tunnels(EDGE)
    assert (names(alone), set(alone.kept)) == (["gw-a"], {"gw-a"}), "gw-b carries nothing"
    assert without_idle_tunnels(alone) == alone
    moved = replace(alone, fence=FenceState({"web": AcceptedCommand(EdgePool(WEB, "gw-b", 4), 18)}, {WEB[0]: 4}))
    assert (names(without_idle_tunnels(moved)), set(without_idle_tunnels(moved).kept)) == ([], set())


def test_retained_tunnel_becomes_regular_when_configured_again() -> None:
    again = with_tunnels(with_tunnels(EDGE), "gw-a", "gw-b")
    assert (names(again), again.kept) == (["gw-a", "gw-b"], frozenset())


def test_tunnel_is_not_retained_for_a_deleted_pool_or_a_reused_slot() -> None:
    deleted = FenceState({"web": AcceptedCommand(EdgePool(WEB, None, 4, deleted=True), 18)}, {WEB[0]: 4})
    assert names(with_tunnels(replace(EDGE, fence=deleted))) == []
    assert names(with_tunnels(EDGE, "gw-b", slot=0)) == ["gw-b"], "its number is another's by now"
