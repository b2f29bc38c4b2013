"""What the releases since 0.7.0 wrote in write_homes.py opens whole."""

import pytest

from orchestrator.edge.state import EdgeState
from orchestrator.gateway.backend_devices import KnownDevices
from orchestrator.gateway.state import NodeState
from orchestrator.manifests.folder import read_folder
from orchestrator.notify import receivers
from orchestrator.notify.state import State
from orchestrator.process import state_file
from orchestrator.process.renewal_state import RenewalState
from orchestrator.site.backup.archive import unpack
from orchestrator.store.schema.admission import admit
from tests.migrations.record_host import restore
from tests.migrations.stored import assert_whole
from tests.migrations.write_homes import HOST_FILE, KEYS
from tests.support.releases import RELEASES

STATE_FILES = {
    "backend-devices.json": KnownDevices,
    "edge.json": EdgeState,
    "node.json": NodeState,
    "notifications.json": State,
}


@pytest.fixture(params=list(RELEASES)[list(RELEASES).index("0.7.0") :])
def folder(request, tmp_path):
    restore(request.param, tmp_path)
    return tmp_path / "homes"


@pytest.fixture
def store(folder):
    return {path.name.replace("%", "/"): path.read_bytes() for path in folder.glob("store/*")}


def read(store, key):
    return admit(KEYS.parse(key), key, store[key])


def test_stored_pools_equal_their_manifests(folder, store):
    intent = read_folder(folder / "manifests")
    pools = {pool.name: read(store, KEYS.spec("EIPPool", pool.name)) for pool in intent.pools}
    assert list(pools.values()) == list(intent.pools)
    nas, camera = pools["nas"], pools["camera"]
    assert (nas.gateways, nas.optional, nas.hold) == (("gw-a", "gw-b"), True, False)
    assert [(each.to, each.backup, each.backup_port) for each in nas.forwards] == [("nas.lan", "192.168.1.21", 4450)]
    assert [mapping.sources for mapping in nas.port_mappings] == [("198.51.100.0/24",)]
    assert (camera.lan, camera.hold) == ("cottage", False)


def test_claims_and_the_records_of_lans_and_backends_lose_no_field(store):
    keys = [key for key in store if "/EIPPool/" not in key]
    assert len(keys) == 4
    for key in keys:
        assert_whole(read(store, key), store[key])


@pytest.mark.parametrize("name", STATE_FILES)
def test_a_state_file_loses_no_field(folder, name):
    assert_whole(state_file.load(folder / name, STATE_FILES[name], None), (folder / name).read_text())


def test_a_failing_renewal_and_a_monitor_are_remembered(folder):
    assert_whole(RenewalState.read(folder), (folder / "renewal.json").read_text())
    (monitor,) = receivers.parse((file := folder / receivers.FILE).read_bytes(), file)
    assert (monitor.heartbeat_s, monitor.alive) == (60, True)


def test_a_backup_keeps_its_records_their_revisions_and_the_operators_files(folder, store):
    backup = unpack((folder / "backup.tar.gz").read_bytes())
    assert backup.etcd.keys.items() >= store.items()
    assert set(backup.etcd.revisions.values()) == {7}
    assert backup.host_files[HOST_FILE].data == b"[Service]\nMemoryMax=1G\n"
    assert list(backup.header.omitted) == ["/usr/local/bin/wireguard-go"]
