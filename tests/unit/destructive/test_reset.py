"""`bgplb reset` deletes only after a confirmation, only what is stopped, and only what setup has created."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from dataplane.firewall import host_firewall
from orchestrator.client.errors import ExitCode
from orchestrator.site import install, systemd
from orchestrator.site.etcd import alias
from orchestrator.site.server import SITE_FILE
from orchestrator.site.setup import reset
from tests.unit.destructive.host import fail, refused, write
from tests.unit.destructive.servers import SITE_TEXT, entry

UNITS = (
    *("bgplb-server.service", "bgplb-sync.service", "bgplb-join.socket", "bgplb-join.service", "bgplb-renew.timer"),
    *("bgplb-renew.service", "bgplb-firewall.service", "bgplb-node-agent", "bgplb-edge-agent", "bgplb-bird"),
    "bgplb-orchestrator",
)
ON_DEMAND = ("bgplb-backup.service", "bgplb-revoke.service")
ETCD = {
    *(f"var/lib/etcd/bgplb{end}/db" for end in ("", ".prepare", ".previous", ".restored")),
    *("var/lib/bgplb-etcd/data/db", "var/lib/bgplb-etcd/before-upgrade.db"),
}
SERVER = {f"etc/bgplb/{name}" for name in ("join/registry.json", "site/pki/ca.key", "site/machines/a.yaml")}
SERVER |= {"var/lib/bgplb-backup/parcel", "var/lib/bgplb-join/receipt"}
ANY_HOST = {
    *(f"{parent}/{name}/state" for parent in ("var/lib", "run") for name in ("bgplb", "bgplb-orchestrator")),
    *(f"etc/bgplb/{name}" for name in ("suspended/x", "dns.yaml", "notifications.yaml", "x.conflict-1.orig")),
}
FOREIGN = {
    *("var/lib/etcd/default/db", "etc/bgplb/notes.txt", "etc/default/bgplb-etcd"),
    *(f"etc/systemd/system/{name}" for name in ("bgplb-own.service", "bgplb-bird.service.d/bgplb-own.conf")),
}
MANIFEST = "etc/bgplb/manifests/pool.yaml"


@pytest.fixture(autouse=True)
def files(host):
    for name in (*ETCD, *SERVER, *ANY_HOST, *FOREIGN, MANIFEST):
        write(host.root / name)
    for name in ("bgplb-sync.service", "bgplb-bird.service.d/bgplb-site.conf", "x.service.d/bgplb.conf"):
        write(systemd.UNIT_FOLDER / name, systemd.HEADER)
    host.patch(reset, "in_container", lambda: False)
    host.patch(reset, "load", lambda file, model: f"{file.name} as {model.__name__}")
    host.patch(reset.log, "configure", host.step("quiet", "warning", "console", role="reset", name=""))
    host.patch(host_firewall, "remove_added", host.async_step("close the firewall", host.etc, result=[]))


def set_up(host, *names, server=False):
    for name in names:
        write(host.etc / name, "edited")
    install.write_record(host.etc, install.InstallRecord("a", dict.fromkeys(names[1:], ""), (), {names[0]: ()}))
    if server:
        write(host.etc / SITE_FILE, SITE_TEXT)
    host.events.clear()


def run(host, *, agrees=True):
    def confirm(question):
        host.record(question)
        return agrees

    edge = host.async_step("clean the edge", "edge-agent.yaml as EdgeAgentConfig")
    node = host.async_step("clean the gateway", "node-agent.yaml as NodeAgentConfig")
    reset.reset_host(host.env, confirm, SimpleNamespace(edge=edge, node=node))


def test_a_server_stops_then_cleans_the_kernel_then_deletes_and_keeps_its_manifests(host):
    set_up(host, "etcd.env", "edge-agent.yaml", "node-agent.yaml", server=True)
    write(alias.DROP_IN)
    host.broken.add("bgplb-bird")
    run(host)
    stops = [f"systemctl stop {unit}" for unit in (*UNITS, "etcd", *ON_DEMAND)]
    stops.insert(-4, "systemctl reset-failed bgplb-bird")
    assert host.events[:22] == [
        *("this stops bgplb on this host and deletes the site's CA and data", "lock /etc/bgplb", *stops),
        f"systemctl disable --quiet {' '.join(UNITS)} etcd {' '.join(ON_DEMAND)}",
        *("quiet", "clean the edge", "clean the gateway", "close the firewall"),
    ]
    deletions = host.only("systemctl daemon-reload", "delete /etc/bgplb/site")
    assert deletions == [
        *["systemctl daemon-reload"] * 2,
        *(f"delete /etc/bgplb/site{x}" for x in ("/pki", "/machines", "")),
    ]
    assert host.only("systemctl daemon-reload", "delete /etc/systemd")[-1] == "systemctl daemon-reload"
    assert host.events[-2:] == ["delete /etc/bgplb/joined.json", "unlock /etc/bgplb"]
    (archived,) = host.files() - FOREIGN
    assert (
        host.files() > FOREIGN and archived.startswith("etc/bgplb/manifests.old-") and archived.endswith("/pool.yaml")
    )
    assert (host.etc / "manifests").is_dir() and not (systemd.UNIT_FOLDER / "x.service.d").exists()


@pytest.mark.parametrize("has_etcd", [False, True])
def test_another_host_keeps_a_site_folder_and_an_etcd_that_setup_did_not_install(host, has_etcd):
    set_up(host, "etcd.env" if has_etcd else "node-agent.yaml")
    host.units["bgplb-edge-agent"]["LoadState"] = "not-found"
    run(host)
    assert host.events[0].endswith("deletes its keys and etcd data" if has_etcd else "deletes its keys")
    assert host.files() == FOREIGN | SERVER | {MANIFEST} | (set() if has_etcd else ETCD)
    assert host.only("systemctl stop etcd", "systemctl stop bgplb-edge", "clean") == [
        "systemctl stop etcd" if has_etcd else "clean the gateway"
    ]
    ends = ["is reset; etcd.service is stopped and disabled"] if has_etcd else ["is reset", "gateway remove a"]
    assert all(report.endswith(end) for report, end in zip(host.reports, ends, strict=True))


@pytest.mark.parametrize("is_gateway", [False, True])
def test_the_question_names_a_gateways_connections_and_the_copies_of_the_backup(host, is_gateway):
    set_up(host, "node-agent.yaml" if is_gateway else "edge-agent.yaml")
    write(host.root / "var/lib/bgplb" / reset.SHELF / "server.backup")
    run(host)
    assert host.events[0].endswith("deletes its keys, and its copies of the server's backup")
    assert ("bgplb gateway drain a --connections wait" in host.events[0]) == is_gateway


@pytest.mark.parametrize("has_folder", [False, True])
def test_a_server_whose_setup_was_interrupted_is_reset_without_touching_etcd(host, has_folder):
    write(host.etc / SITE_FILE, SITE_TEXT)
    (host.root / MANIFEST).unlink()
    if not has_folder:
        (host.etc / "manifests").rmdir()
    for unit in (*UNITS, *ON_DEMAND):
        host.units[unit.removesuffix(".service")]["LoadState"] = "not-found"
    run(host)
    assert host.files() == FOREIGN | ETCD and not host.only("systemctl disable", "rename")


@pytest.mark.parametrize("case", ["not set up", "container", "declined"])
def test_nothing_changes_without_a_setup_a_real_host_and_a_confirmation(host, case):
    if case != "not set up":
        set_up(host, "etcd.env", server=True)
    host.patch(reset, "in_container", lambda: case == "container")
    before = host.files()
    with nullcontext() if case == "not set up" else refused(ExitCode.REFUSED, "container|deletes .*; confirm"):
        run(host, agrees=case != "declined")
    assert host.files() == before and len(host.events) == (case == "declined")


@pytest.mark.parametrize("step", ["systemctl stop etcd", "clean the edge", "close the firewall"])
def test_nothing_is_deleted_until_all_has_stopped(host, step):
    set_up(host, "etcd.env", "edge-agent.yaml", server=True)
    host.before(step, fail)
    with refused(ExitCode.CHECK_FAILED, "No space"):
        run(host)
    assert not host.only("delete", "rename")


@pytest.mark.parametrize("path", ["/var/lib/etcd/bgplb", "/etc/bgplb/site/pki", "/etc/bgplb/edge-agent.yaml"])
def test_an_interrupted_reset_can_be_repeated(host, path):
    set_up(host, "etcd.env", "edge-agent.yaml", server=True)
    host.before(f"delete {path}", fail)
    with refused(ExitCode.CHECK_FAILED, "No space"):
        run(host)
    run(host)
    assert len(host.files() - FOREIGN) == 1


@pytest.mark.parametrize("names", ["a", "ab"])
def test_one_of_several_servers_learns_of_its_removal_before_the_question(host, site, names):
    site.list_servers(*map(entry, names))
    set_up(host, "etcd.env")
    with refused(ExitCode.REFUSED, "--yes"):
        run(host, agrees=False)
    assert [each.rpartition(": ")[2] for each in host.reports] == ["bgplb server remove a"] * (names == "ab")
