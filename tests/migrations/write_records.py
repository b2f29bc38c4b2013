"""Runs on the latest release, after write_host_files.py: adds the records and files that a recorded lab lacks.

    python write_records.py FOLDER

They are those of address lists, server states, overloads, upgrades, the translation log and a cluster's Secrets.
"""

import asyncio
import json
import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec

import orchestrator
from dataplane.sync import log_files as log
from fsm.records import EdgePoolReport, EdgeReport, clients, servers, telemetry, usage
from fsm.records.host import HostWarning
from orchestrator.dns import settings
from orchestrator.kube.enrolment import secrets
from orchestrator.manifests.address_lists import StoredList
from orchestrator.manifests.folder import read_folder
from orchestrator.manifests.list_files import parse_list
from orchestrator.process import state_file
from orchestrator.status import edge_snapshot, turns
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from orchestrator.version import RELEASE

KEYS = Keys()
POOL = """
apiVersion: networking.example.net/v1alpha1
kind: EIPPool
metadata: {name: web}
spec:
  gatewayRef: default
  addresses: [10.79.0.2]
  portMappings:
    - {protocol: TCP, port: 80, to: 10.79.0.2, allowLists: [LIST], deny: [198.51.100.66]}
    - {protocol: TCP, port: 81, to: 10.79.0.2, denyLists: [LIST]}
"""


def write_list(root):
    """Write a list's manifest and an edge's copy, and return the etcd records that follow from them."""
    stored = StoredList(parse_list("offices.txt", b"198.51.100.0/24\n2001:db8:7::/48\n"))
    (folder := root / "manifests").mkdir()
    (folder / "gateways.yaml").write_bytes((root / "etc/manifests/gateways.yaml").read_bytes())
    (folder / stored.file).write_bytes(stored.content)
    (folder / "web.yaml").write_text(POOL.replace("LIST", stored.name))
    (pool,), ranges = read_folder(folder).pools, stored.given.ranges
    (root / f"lib/list-{ranges.digest}.json").write_bytes(encode(ranges.packed))
    return {KEYS.spec("EIPPool", "web"): pool, KEYS.desired("edge", "server", "list", ranges.digest): ranges.packed}


def server_records():
    step = servers.ServerTransition(5, "Serving", "Drained", "DrainWanted", "maintenance")
    details = True, ("80/tcp",), ("81/tcp",), "root: maintenance", ("www.example.net",), 60, (step,)
    state = servers.ServerRecord("server", "default", step.to_state, 5, step.event, step.cause, *details)
    overloads = (clients.Overload("web", "budget", 5, 6, ("198.51.100.7",), 9, "server"),)
    busiest = clients.PoolClients(1, 5, (clients.Client("198.51.100.7", 2, 3, True),))
    ports, networks = (usage.PortUse("tcp", 22, 22),), ("203.0.113.0/24",)
    observed = KEYS.observed_prefix("edge", "server")
    source_change = telemetry.SourceChange("gw-a", 5, "192.0.2.1", "192.0.2.2", True)
    return {
        KEYS.sources("server"): telemetry.SourcesReport((source_change,)),
        KEYS.spec(servers.STATE_KIND, "server"): state,
        KEYS.spec(servers.DRAIN_KIND, "server"): servers.ServerMark(state.drain),
        KEYS.spec(servers.ACCEPTED_KIND, "server"): servers.ServerMark("root: private port"),
        KEYS.spec(servers.PROBES_KIND, "server"): servers.PortProbes({"second": {"80/tcp": True}}),
        f"{KEYS.specs_prefix}overloads": clients.Overloads(overloads),
        f"{observed}clients": clients.ClientsReport({"web": busiest}, overloads),
        f"{observed}usage": usage.UsageReport(ports, ports, ("203.0.113.10",), networks, networks),
        turns.answer_key(KEYS, "edge", "server"): turns.Answer("7", "second must be upgraded first", yields=True),
    }


def write_files(folder):
    writer, public = log.LogWriter(folder / log.FOLDER, 2**20, 3600), ("192.0.2.1",)
    holder = log.Holding("100.64.0.1", "shop/out 1/1 node-1", 1000)
    flow = log.Translation(6, *public, 40000, "198.51.100.7", 443, holder.inner, 50000, 2000, 3000)
    writer.write(
        1000, [*map(log.line, (holder, flow, log.Period(1000, 9000, public, public, (), "")))], begins_file=True
    )
    writer.close()
    snapshot = edge_snapshot.EdgeSnapshot(5.0, EdgeReport("i"), {"web": EdgePoolReport(1, "gw-a")}, {"schema": 1})
    state_file.save(edge_snapshot.snapshot_file(folder, "server"), snapshot)
    (folder / secrets.REPORT_ENTRY).write_bytes(msgspec.json.encode([HostWarning("clients", "detail", "fix", True)]))
    hosted = settings.DnsName(name="a.example.net", provider="cloudflare", token="x" * 40, ttl_s=60, ports=("80/tcp",))
    hooked = settings.DnsName(name="b.example.net", hook="lexicon", token="example")
    (folder / settings.FILE).write_text(settings.as_text([hosted, hooked]))


def write_build(root):
    sys.path += (str(Path(orchestrator.__file__).parents[1] / "deploy" / name) for name in ("image", "setup"))
    from parts import Parts

    bird = {"name": "bird2", "version": "2.17"}
    Parts.describe(SimpleNamespace(published_s=1_798_761_600), root, [bird], package="1", bird_digest="abc")


class SecretFiles:
    """An API server whose Secrets are files in `folder`."""

    def __init__(self, folder):
        self.folder = folder

    async def call(self, method, path, body=None, content=""):
        file, empty = self.folder / Path(path).name, {"metadata": {"uid": "1"}}
        if method == "PATCH":
            file.write_text(json.dumps(empty | body))
        return file.read_bytes() if file.exists() else json.dumps(empty).encode()


async def write_secrets(folder, pki):
    folder.mkdir()
    samples = {"": b"1" * 8, ".pem": (pki / "ca.pem").read_bytes(), ".key": (pki / "root.key").read_bytes()}
    for layout in (secrets.IDENTITY, secrets.LOGINS):
        entries = {name: samples[Path(name).suffix] for name in layout.required}
        await secrets.KeptSecret(SecretFiles(folder), "bgplb", layout).update(entries)


def main(root):
    values = {key: encode(record).decode() for key, record in (write_list(root) | server_records()).items()}
    values |= {turns.ticket_key(KEYS, role, "server"): RELEASE for role in ("orchestrator", "edge")}
    for key, text in values.items():
        (root / "store" / key.replace("/", "%")).write_text(text)
    write_files(root / "lib")
    write_build(root)
    asyncio.run(write_secrets(root / "secrets", root / "etc/site/pki"))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
