"""`bgplb export`, and then `bgplb apply` on an empty site, give the same site."""

import json
import random
from dataclasses import asdict, replace
from functools import cache

import pytest
import typer.main
import typer.testing
from typer.testing import CliRunner

from fsm.records import Identity
from fsm.records.lans import Lan
from fsm.records.return_routes import is_next_hop_only
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.expose import site as expose_site
from orchestrator.manifests.example import example_manifests
from orchestrator.manifests.folder import read_folder
from orchestrator.store.port import Put
from orchestrator.store.schema.records import encode
from tests.e2e.expose_services.exposure_model import steps
from tests.e2e.expose_services.exposure_model.model import (
    GATEWAYS,
    HOSTS,
    LIST_FILES,
    NAME,
    Model,
    Placement,
    Ports,
    parse,
)
from tests.support.cli.exposing import HOST, expose, folder, pools
from tests.support.cli.fakes import KEYS, InstantClock
from tests.support.etcd.fake import FakeEtcd
from tests.support.shares import first_in_check
from tests.unit.expose.applying import apply, changes, invoke, mapping

__all__ = ["folder"]

SEEDS = (14, 35, *range(10))
"""The first two reach ports of one service with different bans."""
STEPS, EXPORT_EVERY = 60, 10
OF_PORTS = ("addresses", "port_mappings", "forwards", "open_ports", "inheriting_ports", "hiding_ports")
NETWORKS = ("192.168.1.0/24", "fd00::/64")


class Site:
    """The manifests and etcd of the exposure model's site, without daemons."""

    def __init__(self, etc, houses):
        self.folder = etc / "manifests"
        self.folder.mkdir(parents=True)
        names = Model(houses=houses).gateways
        (self.folder / "site.yaml").write_text(example_manifests().replace("gw-a, gw-b", ", ".join(names)))
        (etc / "orchestrator.yaml").write_text(
            f"name: server\netcd: {{endpoints: ['http://127.0.0.1:1']}}\nmanifests: {self.folder}\n"
        )
        (group,) = read_folder(self.folder).edge_gateways
        assert list(group.gateways) == names
        lans = (Lan("gw-a", ("gw-a", "gw-b"), NETWORKS), Lan("gw-c", ("gw-c",), NETWORKS))[:houses]
        etcd = FakeEtcd(InstantClock())
        etcd.commit([Put(KEYS.spec("EdgeGateway", group.name), encode(replace(group, lans=lans)))])
        for name in names:
            identity = Identity("node", name, "key", GATEWAYS[name][4])
            etcd.commit([Put(KEYS.spec("Identity", f"node.{name}"), encode(identity))])
        self._env = Environment(open_store=lambda *_: etcd.client(), etc=etc, run=etc)

    def run(self, *words, stdin=None):
        return CliRunner().invoke(app, list(words), obj=self._env, input=stdin, catch_exceptions=False)

    def apply(self, text):
        result = self.run("apply", "-f", "-", "--wait=0", "-o", "json", stdin=text)
        assert result.exit_code == 0, f"{text}\n{result.output}"
        return json.loads(result.stdout)["changes"]

    def placements(self):
        return {
            Ports(x.version, x.address, x.protocol, x.port, x.end_port): Placement(
                pool.name, pool.session_addresses, ()
            )
            for pool in read_folder(self.folder).pools
            for x in pool.port_mappings
        }

    def state(self):
        """Return everything but the addresses that bgplb picks, the order of lists, and where a list came from."""
        intent = read_folder(self.folder)
        found = {"range": intent.edge_gateways[0].session_ranges}
        for pool in intent.pools:
            common = {name: value for name, value in asdict(pool).items() if name not in OF_PORTS} | {
                "name": pool.name if pool.forwards else "",
                "session_addresses": list(map(is_next_hop_only, pool.session_addresses)),
                "outbound": pool.outbound and [each.to for each in pool.outbound.edge],
            }
            parts = {each.source: common for each in pool.outbound_sources}
            for port, forward in zip(pool.port_mappings, pool.forwards, strict=True):
                lists = {name: set(getattr(port, name)) for name in ("sources", "deny", "allow_lists", "deny_lists")}
                own = {"forward": replace(forward, address=""), "hides": forward.label in pool.hiding_ports}
                parts[port.label, port.version] = common | asdict(replace(port, to="")) | lists | own
            found |= {(part, name): value for part, fields in parts.items() for name, value in fields.items()}
        return found


def play(site, seed, houses, tmp_path):
    """Run the commands among the model's random steps, and yield after each one that is accepted."""
    rng, model = random.Random(seed), Model(houses=houses)
    site.run("expose", "range", "192.168.1.200-250", "fd00::c0-fd00::ff")
    while True:
        placements = site.placements()
        if (words := steps.next_step(rng, model, placements).split())[0] != "expose":
            continue
        if site.run(*(each.replace("/run/", f"{tmp_path}/") for each in words), "--wait=0").exit_code == 0:
            print(*words)
            model = model.after(parse(words[1:]), placements)
            remaining = site.placements()
            model = replace(model, exposures={x: each for x, each in model.exposures.items() if x in remaining})
            yield


@pytest.mark.parametrize("seed", first_in_check(1, SEEDS))
def test_the_exposure_models_states_survive_export_and_apply(tmp_path, monkeypatch, seed):
    status = {"pools": [{"names": [{"name": NAME, "gateways": {"gw-a": each[0]}} for each in HOSTS.values()]}]}
    monkeypatch.setattr(expose_site, "fetch_status", lambda *_: status)
    monkeypatch.setattr(typer.testing, "_get_command", cache(typer.main.get_command))
    for path, ranges in LIST_FILES.items():
        (tmp_path / path.removeprefix("/run/")).write_text("\n".join(ranges[:20]))
    houses = 1 + seed % 2
    site, earlier = Site(tmp_path / "original", houses), None
    for number, _ in zip(range(1, STEPS + 1), play(site, seed, houses, tmp_path), strict=False):
        if number % EXPORT_EVERY:
            continue
        text, copy = site.run("export").stdout, Site(tmp_path / f"copy-{number}", houses)
        print(text)
        copy.apply(text)
        assert copy.state() == site.state()
        assert copy.apply(text) == []
        assert copy.run("export").stdout == text.replace("range:", "owner: services\nrange:", 1)
        earlier = copy
    before = read_folder(site.folder).pools
    site.apply(site.run("export").stdout)
    assert site.state() == earlier.state()
    assert [(x.addresses, x.session_addresses) for x in read_folder(site.folder).pools] == [
        (x.addresses, x.session_addresses) for x in before
    ]


def test_a_service_takes_about_three_lines(folder):
    expose(folder, f"53/tcp+udp --to {HOST} --label Küche")
    expose(folder, "443/tcp --to gateway:8443 --limit 100 --label=no")
    result = invoke(folder, "export")
    assert "web: not exported: the whole pool" in result.stderr
    assert result.stdout.splitlines()[1:] == [
        "services:",
        "  - ports: 53/tcp+udp",
        f"    to: {HOST}",
        "    label: Küche",
        "  - ports: 443/tcp",
        "    to: gateway:8443",
        "    label: 'no'",
        "    limit: 100",
    ]


def test_options_that_the_model_lacks_are_exported(folder):
    for words in (
        "443/tcp --to gateway --https-path /up --http-host example.com --verify-certificate --check-interval 9",
        "80/tcp --to gateway --http-path /up --check none --optional --pool-address 172.30.0.9",
        "53/udp --to gateway --udp-request 0001010000 --check first-port --limit 9,20/m",
    ):
        expose(folder, words)
    before, text = pools(folder), invoke(folder, "export").stdout
    assert {action for action, _ in changes(folder, text).values()} == {"adopt"} and pools(folder) == before
    for name in before:
        (folder / f"{name}.yaml").unlink()
    apply(folder, text)
    assert invoke(folder, "export").stdout.replace("owner: services\n", "") == text
    assert pools(folder)["expose-tcp-80"] == before["expose-tcp-80"]


def test_an_export_gives_no_port_to_a_file_that_has_never_listed_it(folder):
    web = "services: [{ports: 80, to: gateway}]"
    apply(folder, web, name="web.yaml")
    assert "owner: web\n" in invoke(folder, "export").stdout
    expose(folder, "25/tcp --to gateway")
    apply(folder, invoke(folder, "export").stdout, name="all.yaml")
    apply(folder, web, "--prune", name="web.yaml")
    assert pools(folder).keys() == {"expose-tcp-25", "expose-tcp-80"}


def test_what_no_option_gives_is_named(folder):
    expose(folder, "443/tcp --to gateway")
    file = folder / "expose-tcp-443.yaml"
    file.write_text(file.read_text() + "  failover: Manual\n  healthCheck: {address: 10.79.0.1, port: 443}\n")
    assert "expose-tcp-443: not exported: failover, healthCheck" in invoke(folder, "export").stderr


def test_an_exported_list_is_still_known_by_its_files_name(folder):
    (bans := folder.parent / "bans.txt").write_text("198.51.100.1\n")
    expose(folder, f"443/tcp --to gateway --deny-file {bans}")
    changes(folder, invoke(folder, "export").stdout.replace("198.51.100.1\n", "198.51.100.2\n"))
    bans.write_text("198.51.100.3\n198.51.100.5\n")
    expose(folder, f"443/tcp --deny-file {bans}")
    assert [each.ranges for each in mapping(folder).deny_lists] == [2]
