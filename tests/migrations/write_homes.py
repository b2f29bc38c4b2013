"""Runs on the latest release, after write_records.py: adds what a site with several houses or a cluster stores.

    python write_homes.py FOLDER

That is claims, acknowledgements, the records of LANs, backends and renewals, and a backup that holds them all.
"""

import sys
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from fsm.health.backend_devices import Holder, Takeover
from fsm.records import PoolRecord, backends, claims, egress
from fsm.records.backends import NameChange
from fsm.records.lans import Home, Lan, Sighting
from fsm.records.telemetry import SourceChange, SourceHistory
from orchestrator.edge.state import EdgeState
from orchestrator.gateway.backend_devices import KnownDevices
from orchestrator.gateway.state import NodeState
from orchestrator.manifests.folder import read_folder
from orchestrator.notify import events, receivers, state
from orchestrator.notify.problem_tracker import Announced, Item
from orchestrator.process import state_file
from orchestrator.process.renewal_state import RenewalState
from orchestrator.site.backup import archive
from orchestrator.status.mute import Acknowledgement, Mute
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from orchestrator.version import RELEASE

KEYS = Keys()
NOW = datetime(2027, 1, 1, tzinfo=UTC)
HOST_FILE = "/etc/systemd/system/bgplb-orchestrator.service.d/memory.conf"
GROUP_FIELDS = """\
  backupGateways: [gw-b]
  lans: [{name: cottage, gateways: [gw-b]}]
"""
POOLS = """
apiVersion: networking.example.net/v1alpha1
kind: EIPPool
metadata: {name: nas}
spec:
  gatewayRef: default
  addresses: [10.79.0.3]
  gateways: [gw-a, gw-b]
  optional: true
  portMappings: [{protocol: TCP, port: 445, to: 10.79.0.3, sources: [198.51.100.0/24]}]
  forwards: [{protocol: TCP, port: 445, address: 10.79.0.3, to: nas.lan, backup: {to: 192.168.1.21, toPort: 4450}}]
---
apiVersion: networking.example.net/v1alpha1
kind: EIPPool
metadata: {name: camera}
spec:
  gatewayRef: default
  addresses: [10.79.0.4]
  lan: cottage
  forwards: [{protocol: TCP, port: 554, address: 10.79.0.4, to: 192.168.1.30}]
"""


def write_manifests(root, folder):
    """Write the manifests, and return the etcd records that follow from them."""
    folder.mkdir(parents=True)
    (folder / "gateways.yaml").write_text((root / "etc/manifests/gateways.yaml").read_text() + GROUP_FIELDS)
    (folder / "pools.yaml").write_text(POOLS)
    intent = read_folder(folder)
    assert not intent.problems, intent.problems
    (group,) = intent.edge_gateways
    house = Lan("gw-a", ("gw-a",), ("192.168.1.0/24",), (Sighting("gw-a", "02:00:00:00:00:01"),), ("gw-b",))
    group = replace(group, lans=(house,), lan_unknown=("gw-b",))
    return {KEYS.spec("EdgeGateway", "default"): group} | {KEYS.spec("EIPPool", x.name): x for x in intent.pools}


def leaders_records():
    switch = backends.BackendChange(True, 5, "connection refused")
    pool = PoolRecord(
        "nas",
        "ActiveHealthy",
        "gw-a",
        epoch=1,
        addresses=("10.79.0.3/32",),
        home=Home("gw-a", ("gw-b",), "gw-a", "gw-a"),
        backends=backends.BackendStatus(backends.BackendState.BACKUP, changes=(switch,)),
        name_changes=(NameChange("nas.lan", "192.168.1.20", "192.168.1.19", "gw-a", 5),),
    )
    service = claims.Claim(
        ("192.0.2.10", "192.0.2.11"),
        "web",
        vanished_ms=5,
        taken=("192.0.2.11",),
        uid="u1",
        created="2027-01-01T00:00:00Z",
        version=7,
        pool_uid="u2",
        balancer="example.net/metallb",
        ports=(("default", "tcp", 443),),
        service_ports=(("tcp", 443),),
    )
    policy = claims.Claim(vanished_ms=5, gateway="out", assigned_ms=4, limit_only_warns=True)
    held = egress.InnerClaim(("100.64.0.0/30",), ("node-1",))
    return {
        KEYS.machine("pool", "nas"): pool,
        KEYS.spec(claims.CLAIMS_KIND, "1"): claims.ClaimBucket(
            {"Service/shop/web": service, "NetworkEgressPolicy/shop/out": policy}
        ),
        KEYS.spec(egress.RECOVERY_KIND, "site"): egress.EgressRecovery("g1", held, ("gw-a",), ("node-2",)),
    }


def notifiers_state():
    item = Item(("NoStandby/nas",), "NoStandby", "nas has no standby", "start gw-b", True, NOW.isoformat())
    event = events.Event("e1", "problem", NOW.isoformat(), "server", "DEGRADED", "OK", "text", begun=(item,))
    return state.State(
        3,
        "server",
        queue=(state.QueuedEvent(event, 5, ("monitor",)),),
        mute=Mute(1, acknowledged=(Acknowledgement(item.ids, True, 5, 9, "root: sent for repair"),)),
        problems={item.ids[0]: Announced(item.code, item.text, True, 5, 6, 2)},
    )


def write_files(folder):
    device = Holder(
        "02:00:00:00:00:03", (("02:00:00:00:00:02", 4),), Takeover("02:00:00:00:00:02", "02:00:00:00:00:03", 5)
    )
    state_file.save(folder / "backend-devices.json", KnownDevices({"192.168.1.20": device}))
    state_file.save(
        folder / "node.json", NodeState(name_addresses={"nas.lan/4": "192.168.1.20"}, on_backup=("nas nas.lan",))
    )
    line = SourceHistory((SourceChange("gw-a", 5, "192.0.2.1", "192.0.2.2", True),), "192.0.2.1", 5, "192.0.2.2")
    state_file.save(folder / "edge.json", EdgeState("i", sources={"gw-a": line}))
    state_file.save(folder / state.FILE, notifiers_state())
    RenewalState("connection refused", 5, 4, 3, (1, 2), 9).save(folder)
    monitor = receivers.Receiver(name="monitor", url="https://monitor.example.net/ping", heartbeat_s=60, alive=True)
    (folder / receivers.FILE).write_text(receivers.as_text([monitor]))


def write_backup(file, values):
    sample = archive.unpack((Path(__file__).with_name("backups") / "format-1.tar.gz").read_bytes())
    revisions = {key: 7 for key in sample.etcd.keys if key.startswith(KEYS.histories_prefix)}
    header = archive.Header(archive.FORMAT, RELEASE, NOW, omitted={"/usr/local/bin/wireguard-go": "your own program"})
    etcd = archive.EtcdContent(sample.etcd.keys | values, sample.etcd.users, revisions)
    attached = {HOST_FILE: archive.Entry(b"[Service]\nMemoryMax=1G\n", 0o644)}
    file.write_bytes(archive.pack(archive.Backup(header, etcd, sample.files, attached)))


def main(root):
    folder = root / "homes"
    records = write_manifests(root, folder / "manifests") | leaders_records()
    values = {key: encode(record) for key, record in records.items()}
    (folder / "store").mkdir()
    for key, value in values.items():
        (folder / "store" / key.replace("/", "%")).write_bytes(value)
    write_files(folder)
    write_backup(folder / "backup.tar.gz", values)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
