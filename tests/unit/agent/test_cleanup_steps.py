"""`cleanup` removes a host's filters last, and only its own. All that it could change is a mock."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, call

import pytest

from dataplane.errors import KernelRefused
from dataplane.model import KernelState, Link
from fsm.numbers import NETDEV_TABLES, NFT_TABLES, NftTable, RouteTable
from orchestrator.daemons import cleanup

MOCKS = (
    *("Instance", "lock_network", "LinuxKernel", "Netlink", "Nft", "sysctls", "tables_in_use", "diff", "os"),
    *("remove_egress", "ensure_proxies", "OwnedTable", "inventory", "forwarding_at_boot", "structlog"),
    *("state_files", "list_files", "remove_drop_ins", "GuardTable", "_unrouted", "_end_flows"),
)
FIRST_STEPS = "Instance", "lock_network", "kernel.apply", "responder.remove", "kernel.nft.ensure", "remove_egress"
FORWARDING = "net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"


@pytest.fixture
def host(monkeypatch):
    host = MagicMock()
    host.kernel = AsyncMock(sysctls=MagicMock())
    for name in ("table", "guard", "responder", "remove_egress", "remove_drop_ins", "_end_flows"):
        setattr(host, name, AsyncMock())
    host._end_flows.return_value = False
    host.kernel.netlink.read.return_value = host.present = SimpleNamespace(rules=(), links=[])
    host.LinuxKernel.return_value, host.OwnedTable.return_value = host.kernel, host.table
    host.GuardTable.return_value, host._unrouted.return_value = host.guard, ("wg0",)
    host.tables_in_use.return_value, host.diff.return_value = {7}, ["route"]
    host.state_files.return_value, host.list_files.return_value = [host.state], {"digest": host.list}
    host.config = SimpleNamespace(state_dir=cleanup._HOST_STATE, bird=host.bird)
    for name in MOCKS:
        monkeypatch.setattr(cleanup, name, getattr(host, name))
    return host


@pytest.mark.parametrize("failing", [None, *FIRST_STEPS])
async def test_no_filter_is_removed_while_an_agent_runs_or_a_tunnel_is_left(host, failing):
    host.configure_mock(**{f"{failing}.side_effect": KernelRefused(1, "step")} if failing else {})
    with pytest.raises(KernelRefused) if failing else nullcontext():
        await cleanup._clean(host.config, set(), host.responder, egress="egress")
    order = [*FIRST_STEPS, "table.remove", "kernel.sysctls.restore", "guard.ensure", "state.unlink"]
    steps = dict.fromkeys(each[0] for each in host.mock_calls if each[0] in order)
    assert list(steps) == (order[: order.index(failing) + 1] if failing else order)


async def test_flows_are_ended_before_and_after_the_tunnels_go_and_while_the_filters_stand(host):
    await cleanup._clean(host.config, set(), None)
    steps = [each for each in host.mock_calls if each[0] in ("_end_flows", "kernel.apply", "kernel.nft.ensure")]
    end = call._end_flows(host.config)
    assert steps == [end, call.kernel.apply(["route"]), end, call.kernel.nft.ensure(None)]


async def test_only_the_agents_own_routes_and_tables_are_removed(host):
    host.inventory.tables.return_value = ["netdev other", f"netdev {NftTable.DEVICES}"]
    await cleanup._clean(host.config, {9}, host.responder, egress="egress")
    kernel, own = host.kernel, [x for x in NFT_TABLES if x not in (NftTable.WORKER_PODS, *NETDEV_TABLES)]
    own = [each for each in own if each not in (NftTable.ROUTING, NftTable.REPLIES)]
    host.Instance.assert_called_once_with(host.config.state_dir, cleanup.new_id)
    host.sysctls.assert_called_once_with(host.config)
    host._unrouted.assert_called_once_with(host.config)
    host.LinuxKernel.assert_called_once_with(host.Netlink(), host.Nft(), host.sysctls())
    host.tables_in_use.assert_called_once_with((), cleanup.GATEWAY_NUMBERS)
    assert kernel.netlink.read.call_args_list == [call(()), call([7, 9, RouteTable.ROUTING_SINK]), call(())]
    host.diff.assert_called_once_with(host.present, KernelState())
    host.structlog.get_logger().debug.assert_called_once_with("removing", what="route")
    kernel.apply.assert_called_once_with(["route"])
    host.responder.remove.assert_called_once_with(kernel.netlink)
    kernel.nft.ensure.assert_called_once_with(None)
    host.remove_egress.assert_called_once_with("egress", kernel.netlink)
    host.inventory.delete.assert_called_once_with(f"netdev {NftTable.DEVICES}")
    host.ensure_proxies.assert_called_once_with(set())
    assert host.OwnedTable.call_args_list == [call(f"inet {name}") for name in own]
    host.os.close.assert_called_once_with(host.lock_network())


@pytest.mark.parametrize("resumable", [False, True])
@pytest.mark.parametrize("is_hosts_own", [False, True])
async def test_a_container_that_stops_keeps_the_state_from_which_its_filters_return(host, resumable, is_hosts_own):
    host.config.state_dir = folder = cleanup._HOST_STATE if is_hosts_own else "a lab's"
    await cleanup._clean(host.config, set(), None, resumable)
    removed = [each[0] for each in host.mock_calls if each[0].endswith("unlink") and each.kwargs["missing_ok"]]
    assert removed[2:] == ([] if resumable else ["state.unlink", "list.unlink"])
    assert host.remove_drop_ins.called == (is_hosts_own and not resumable)
    assert host.state_files.call_args_list + host.list_files.call_args_list == (
        [] if resumable else [call(host.config), call(folder)]
    )


@pytest.mark.parametrize(
    ("links", "is_needed"),
    [
        ([Link("docker0", "bridge", 1500)], True),
        ([Link("cali12", "veth", 1500)], True),
        ([Link("eth0", "veth", 1500)], False),
        ([Link("br0", "bridge", 1500), Link("eno1", "", 1500, master="br0")], False),
        ([Link("wg0", "wireguard", 1420)], False),  # it was there before forwarding
    ],
)
async def test_forwarding_stays_on_only_for_other_programs(host, links, is_needed):
    host.present.links, sysctls, log = links, host.kernel.sysctls, host.structlog.get_logger()
    sysctls.keep_forwarding.return_value = ["kept"]
    for value, warnings in (("1", 0), ("0", 2)):
        sysctls.restore.return_value = dict.fromkeys(("other", *FORWARDING), value)
        await cleanup._clean(host.config, set(), None)
        assert log.warning.call_count == warnings
    sysctls.keep_forwarding.assert_called_with((4, 6) if is_needed else host.forwarding_at_boot())
    assert log.info.call_args_list[0].kwargs == {"sysctls": ["kept"]}
    log.info.assert_called_with("restored", sysctl=FORWARDING[1], value="0")
