"""What the releases since 0.6.0 wrote in write_records.py opens whole."""

import json
from datetime import date
from ipaddress import ip_address

import msgspec
import pytest
import yaml

from dataplane.sync.log_files import FOLDER
from dataplane.sync.log_lookup import Query, lookup
from fsm.records.address_lists import PackedList
from fsm.records.clients import ClientsReport, Overloads
from fsm.records.host import HostWarning
from fsm.records.telemetry import SourcesReport
from fsm.records.usage import UsageReport
from orchestrator.agent.list_store import list_files
from orchestrator.build import Build, read_build
from orchestrator.dns import settings
from orchestrator.kube.enrolment import secrets
from orchestrator.manifests.folder import read_folder
from orchestrator.status import turns
from orchestrator.status.edge_snapshot import read_snapshot, snapshot_file
from orchestrator.store.schema.admission import admit, admit_as
from orchestrator.store.schema.records import decode
from tests.migrations.record_host import restore
from tests.migrations.stored import assert_whole
from tests.migrations.write_records import KEYS, SecretFiles
from tests.support.releases import RELEASES


@pytest.fixture(params=list(RELEASES)[list(RELEASES).index("0.6.0") :])
def root(request, tmp_path):
    restore(request.param, tmp_path)
    return tmp_path


@pytest.fixture
def store(root):
    return {path.name.replace("%", "/"): path.read_bytes() for path in root.glob("store/%bgplb%v1%*")}


def test_etcd_records_keep_their_keys_and_fields(store):
    del store[KEYS.shared_files]  # test_host_files.py reads it
    for role in ("orchestrator", "edge"):
        assert store.pop(key := turns.ticket_key(KEYS, role, "server"))
        assert turns.holder(KEYS, key) == (role, "server")
    answer = store.pop(turns.answer_key(KEYS, "edge", "server"))
    assert_whole(decode(answer, turns.Answer), answer)
    reports = {KEYS.clients("edge", "server"): ClientsReport, KEYS.usage("server"): UsageReport}
    if KEYS.sources("server") in store:  # not in 0.6.0
        reports[KEYS.sources("server")] = SourcesReport
    for key, type_ in (reports | {KEYS.overloads: Overloads}).items():
        assert_whole(admit_as(type_, key, store[key]), store.pop(key))
    assert len(store) >= 6
    for key, value in store.items():
        assert_whole(admit(KEYS.parse(key), key, value), value)


def test_an_address_list_keeps_its_digest_and_its_clients(root, store):
    (pool,) = read_folder(root / "manifests").pools
    assert_whole(pool, store[KEYS.spec("EIPPool", "web")])
    ((digest, file),) = list_files(root / "lib").items()
    lists = {digest: decode(file.read_bytes(), PackedList).unpack(digest)}
    clients = "198.51.100.7", "198.51.100.66", "192.0.2.1"
    allowed = [[each for each in clients if mapping.allows(each, lists)] for mapping in pool.port_mappings]
    assert allowed == [["198.51.100.7"], ["192.0.2.1"]]


def test_the_translation_log_names_the_tenant(root):
    answer = lookup(root / "lib" / FOLDER, Query(ip_address("192.0.2.1"), 2400, 2600, 40000))
    ((flow, last_ms, holders),) = answer.matches
    assert (flow.destination, flow.destination_port, flow.inner_port) == ("198.51.100.7", 443, 50000)
    assert (last_ms, holders, answer.gaps) == (3000, ("shop/out 1/1 node-1",), [])


def test_files_lose_no_field(root):
    folder = root / "lib"
    assert_whole(read_snapshot(file := snapshot_file(folder, "server"), 5.0), file.read_text())
    warnings, names = (folder / secrets.REPORT_ENTRY).read_bytes(), (folder / settings.FILE).read_bytes()
    assert_whole(msgspec.json.decode(warnings, type=list[HostWarning]), warnings)
    rewritten = settings.as_text(settings.parse(names, folder / settings.FILE))
    assert_whole(yaml.safe_load(rewritten), json.dumps(yaml.safe_load(names)))
    assert read_build(root) == Build(date(2027, 1, 1), {"bird": "2.17"}, "1", "abc")


@pytest.mark.parametrize("layout", [secrets.IDENTITY, secrets.LOGINS], ids=lambda layout: layout.name)
async def test_a_secret_and_its_spare_are_intact(root, layout):
    stored = await secrets.KeptSecret(SecretFiles(root / "secrets"), "bgplb", layout).read()
    assert [layout.is_intact(secret.data) for secret in stored.values()] == [True, True]
