"""When a table on which this host's nft crashes is deleted through netlink, and when it is left alone."""

import errno
from unittest.mock import AsyncMock, MagicMock, Mock, call

import pytest

from dataplane.errors import KernelRefused
from dataplane.nft import inventory, program
from dataplane.nft import netlink as nft_netlink

OURS, FOREIGN = "inet bgplb_clients", "inet bgplb-other"


@pytest.fixture
def host(monkeypatch):
    """Records nft's runs and the deletions in one order."""
    host = Mock(nft=AsyncMock(), unreadable=set())
    monkeypatch.setattr(program, "run", host.nft)
    monkeypatch.setattr(inventory, "delete", host.delete)
    monkeypatch.setattr(program, "unreadable_tables", AsyncMock(side_effect={"ns": host.unreadable}.get))
    return host


def nft(*options, stdin):
    return call.nft("nft", *options, "-f", "-", namespace="ns", deadline_s=5.0, stdin=stdin)


async def test_our_unreadable_table_is_deleted_before_it_is_loaded_again(host):
    host.unreadable.add(OURS)
    await program.load(OURS, "rules", "ns")
    assert host.mock_calls == [call.delete(OURS, "ns"), nft("--terse", stdin=f"rules\nlist table {OURS}\n")]


@pytest.mark.parametrize(("table", "check"), [(FOREIGN, False), (OURS, True)])
async def test_an_unreadable_table_stays_if_it_is_foreign_or_the_script_is_only_checked(host, table, check):
    host.unreadable.add(table)
    with pytest.raises(program.UnreadableTable, match=table):
        await program.load(table, "rules", "ns", check=check)
    assert host.mock_calls == []


async def test_a_readable_table_beside_an_unreadable_one_is_changed_by_nft_alone(host):
    host.unreadable.add(FOREIGN)
    await program.load(OURS, "rules", "ns", check=True)
    assert host.mock_calls == [nft("--check", "--terse", stdin=f"rules\nlist table {OURS}\n")]


async def test_a_removal_uses_netlink_only_if_nft_would_crash(host):
    script = program.removal(OURS)
    await program.load(OURS, script, "ns")
    host.unreadable.add(FOREIGN)
    await program.load(OURS, script, "ns")
    assert host.mock_calls == [nft(stdin=script), call.delete(OURS, "ns")]


def test_a_deletion_names_one_table_in_its_namespace_and_ignores_only_its_absence(monkeypatch):
    netlink = MagicMock()
    netlink.commit.side_effect = [KernelRefused(errno.ENOENT, "delete"), KernelRefused(errno.EPERM, "delete")]
    monkeypatch.setattr(inventory, "netlink", netlink)
    inventory.delete(OURS, "ns")
    netlink.connect.assert_called_once_with("ns")
    with netlink.connect() as sock:
        netlink.commit.assert_called_once_with(sock, nft_netlink.Message.DELETE_TABLE, OURS, {}, f"delete table {OURS}")
    with pytest.raises(KernelRefused):
        inventory.delete(OURS, "ns")
