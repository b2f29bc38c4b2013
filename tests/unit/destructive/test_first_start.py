"""A member without data forms no second cluster, and only one that the other servers can replace loses its remains."""

import asyncio
from types import SimpleNamespace

import pytest

from orchestrator.cli import etcd
from orchestrator.daemons import etcd_first_start
from orchestrator.daemons.etcd_first_start import FirstStart
from orchestrator.site.etcd.data_dir import scratch_dir
from tests.unit.destructive.host import write, write_member
from tests.unit.destructive.servers import member

NEW = {"ETCD_INITIAL_CLUSTER_STATE": "new"}
JOIN = {"ETCD_INITIAL_CLUSTER": "etcd-a=https://192.0.2.1:2380,b=https://192.0.2.2:2380"} | {
    "ETCD_INITIAL_CLUSTER_STATE": "existing"
}
SERVER = {"BGPLB_SERVERS": "true", "ETCD_INITIAL_CLUSTER_STATE": "existing"}
ADDED = {"ETCD_INITIAL_CLUSTER_STATE": "existing"}
UNSTARTED, VOTER, LEARNER = member("a", learner=True, has_run=False), member("a"), member("a", learner=True)


@pytest.mark.parametrize(
    ("settings", "lists", "has_log", "result", "ports"),
    [
        ({}, [[]], False, NEW, []),
        ({}, [[VOTER]], False, NEW, []),
        ({}, [[member("c")], [], [UNSTARTED]], False, JOIN, [2379]),
        (ADDED, [[], [UNSTARTED]], False, JOIN, []),
        (ADDED, [[LEARNER]], False, JOIN, []),
        (SERVER, [[], [member("c")], [member("c")], [UNSTARTED]], False, JOIN, [2379, 2380]),
        (SERVER, [[VOTER], [VOTER], [UNSTARTED]], False, JOIN, [2379, 2380]),
        (SERVER, [[VOTER], [UNSTARTED]], True, JOIN, [2379, 2380]),
        (SERVER, [[LEARNER], [UNSTARTED]], False, JOIN, [2379, 2380]),
        (SERVER, [[LEARNER]], True, JOIN, []),
    ],
)
async def test_only_a_founder_forms_a_cluster_and_a_lost_member_waits_to_be_replaced(
    host, settings, lists, has_log, result, ports
):
    async def members():
        return [*found, member("b")] if (found := replies.pop(0)) else []

    async def start_server(serve, address, port):
        serve(None, SimpleNamespace(close=lambda: opened.append((address, port))))
        return SimpleNamespace(close=lambda: closed.append(port))

    replies, opened, closed = list(lists), [], []
    if has_log:
        write_member(host.new.data_dir, "partial")
    own = {f"ETCD_LISTEN_{kind}_URLS": f"https://10.0.0.1:{port}" for kind, port in (("CLIENT", 2379), ("PEER", 2380))}
    own |= {"ETCD_NAME": "etcd-a", "ETCD_INITIAL_ADVERTISE_PEER_URLS": VOTER.peer_urls[0]}
    start = FirstStart(own | settings | {"ETCD_DATA_DIR": str(host.new.data_dir)}, None, host.clock, host.record)
    start._members = members
    host.patch(asyncio, "start_server", start_server)
    assert await start._cluster_settings() == result and not replies
    assert (opened, closed[::-1]) == ([("10.0.0.1", port) for port in ports], ports)
    adder = "another server" if settings == SERVER else "'bgplb site apply'"
    assert len(host.only(f"waiting for {adder}")) == bool(ports)
    assert bool(host.only("this member has lost")) is (bool(ports) and lists[0] in ([VOTER], [LEARNER]))


@pytest.fixture
def prepare(host, monkeypatch):
    def run(settings):
        for name, value in (settings | {"ETCD_DATA_DIR": str(host.new.data_dir), "BGPLB_ETCD_USERS": ""}).items():
            monkeypatch.setenv(name, value)
        etcd.prepare(None)
        return [each.rpartition("/")[2] for each in host.events]

    host.patch(etcd, "environment", lambda _: host.env)
    host.patch(etcd_first_start, "FirstStart", lambda *_: SimpleNamespace(run=host.async_step("first start", [])))
    write_member(host.new.data_dir, "site")
    return run


@pytest.mark.parametrize("settings", [SERVER, ADDED, {"BGPLB_SERVERS": "true"}])
def test_remains_are_set_aside_only_where_other_servers_have_the_data(host, prepare, settings):
    write(host.new.data_dir / "member/snap/1.snap")
    write(host.new.data_dir / "member.damaged/earlier")
    (host.new.data_dir / "member/snap/db").unlink()
    host.events.clear()
    assert prepare(settings) == ["member.damaged", "member.damaged", "first start"] * (settings == SERVER)


@pytest.mark.parametrize("was_interrupted", [False, True])
def test_a_member_with_complete_data_is_not_initialised_again(host, prepare, was_interrupted):
    if was_interrupted:
        scratch_dir(host.new.data_dir).mkdir()
    assert prepare(SERVER) == ["first start"] * was_interrupted
