"""`bgplb site` turns one description into a bundle per host, and a bundle cannot affect other hosts."""

import errno
import json
import os
import pwd
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import yaml
from typer.testing import CliRunner

from dataplane.host import atomic_file
from orchestrator.cli.config import config_model
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.etcd_service import BUNDLED, HOST
from orchestrator.config.files import load, parse
from orchestrator.manifests.folder import read_folder
from orchestrator.pki.folder import Folder
from orchestrator.process.clock import wall_ms
from orchestrator.site.host_bundle import File, HostBundle, bundle_files
from orchestrator.site.install import RECORD_FILE, Change, InstallConflict, apply_change, plan_change
from orchestrator.site.setup.bundle import read_bundle
from tests.support.repository.pages import read_page
from tests.support.waiting import until

ETC = Path("/etc/bgplb")
MACHINES = ("edge-1", "gw-a", "gw-b", "orch-1", "orch-2", "orch-3")
INSTALL = read_page("docs/guides/install-hosts.md")
SITE, MANIFESTS = INSTALL.section("2. Describe the site").blocks("yaml")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The description of docs/guides/install-hosts.md with its manifests; no etcd answers."""
    monkeypatch.setattr("orchestrator.site.etcd.members.accepts_connections", AsyncMock(return_value=False))
    (tmp_path / "manifests").mkdir()
    (tmp_path / "manifests" / "web.yaml").write_text(MANIFESTS)
    (tmp_path / "site.yaml").write_text(SITE)
    return tmp_path / "site.yaml"


def apply(site: Path) -> tuple[int, str]:
    done = CliRunner().invoke(app, ["site", "apply", str(site)])
    return done.exit_code, done.output


def machines(site: Path) -> dict[str, str]:
    return {path.stem: path.read_text() for path in sorted((site.parent / "machines").iterdir())}


def keys(text: str) -> set[str]:
    """The private keys in a text, by their first line."""
    return set(re.findall(r"BEGIN PRIVATE KEY-----\s+(\S+)", text))


def test_site_apply_gives_each_host_a_bundle_with_only_its_own_keys(site: Path) -> None:
    code, said = apply(site)
    assert code == ExitCode.DONE, said
    made, folder = machines(site), site.parent
    assert tuple(made) == MACHINES
    assert {path.stat().st_mode & 0o777 for path in (folder / "machines").iterdir()} == {0o600}
    assert [len(keys(text)) for text in made.values()] == [1, 1, 1, 3, 2, 2]  # daemon; member of etcd; alice
    everybody = [key for text in made.values() for key in keys(text)]
    assert len(everybody) == len(set(everybody))
    kept = keys((folder / "pki" / "ca.key").read_text()) | keys((folder / "pki" / "root.key").read_text())
    assert len(kept) == 2
    assert not kept & set(everybody)
    assert not any(key in said for key in everybody)


def test_orchestrators_keep_a_pool_that_moved_to_a_subfolder(site: Path, tmp_path: Path) -> None:
    folder, copy = site.parent / "manifests", tmp_path / "copy"
    objects = {each["kind"]: each for each in yaml.safe_load_all(MANIFESTS)}
    (folder / "pools").mkdir()
    (folder / "web.yaml").rename(folder / "pools/web.yaml")
    (folder / "edge.json").write_text(json.dumps(objects["EdgeGateway"]), encoding="utf-16")
    (folder / "edge backup.json").write_bytes(b"\xff")
    code, output = apply(site)
    assert code == ExitCode.DONE and "note: pools/web.yaml: skipped" in output
    copy.mkdir()
    for name, text in parse(machines(site)["orch-1"].encode(), HostBundle, "bundle").manifests.items():
        (copy / name).write_text(text)
    shipped = read_folder(copy)
    assert shipped.digest() == read_folder(folder).digest() != ""
    assert list(shipped.retained()) == [("EIPPool", objects["EIPPool"]["metadata"]["name"])]


def test_the_example_manifests_fit_the_example_site(site: Path) -> None:
    for role, path in (("site", site), ("manifests", site.parent / "manifests/web.yaml")):
        path.write_text(CliRunner().invoke(app, ["config", "example", role]).stdout)
    code, output = apply(site)
    assert code == ExitCode.DONE and "note:" not in output


@pytest.mark.slow
def test_concurrent_site_applies_create_one_ca(site: Path) -> None:
    """With two CAs, half of the hosts would reject the other half."""
    place = Folder(site.parent / "pki")
    command = (str(Path(sys.executable).parent / "bgplb"), "site", "apply", str(site))
    with place.lock():
        other = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        until(lambda: waits_for_a_lock(other.pid), "the other to wait", 30.0)
        place.create_ca(datetime.now(UTC), 1)
    said, _ = other.communicate(timeout=60)
    assert "CA created;" not in said
    assert (place.path / "bgplb-node-gw-a.pem").exists()


def waits_for_a_lock(pid: int) -> bool:
    """Whether the kernel lists that process among those that wait (proc_locks(5))."""
    rows = (line.split() for line in Path("/proc/locks").read_text().splitlines())
    return any("->" in row and str(pid) in row for row in rows)


def test_site_apply_is_idempotent_and_a_new_host_changes_no_other_bundle(site: Path) -> None:
    apply(site)
    before = {path: path.read_bytes() for path in site.parent.rglob("*") if path.is_file()}
    code, said = apply(site)
    assert (code, "once 2 of 3 orchestrators have joined" in said) == (ExitCode.UNREACHABLE, True)
    assert {path: path.read_bytes() for path in site.parent.rglob("*") if path.is_file()} == before
    site.write_text(SITE.replace("operators:", "  - {name: gw-c, address: 10.10.0.13}\noperators:"))
    code, said = apply(site)
    assert code == ExitCode.DONE
    assert "gw-c is in no EdgeGateway" in said
    del before[site]
    assert {path: path.read_bytes() for path in before} == before
    assert set(machines(site)) == {*MACHINES, "gw-c"}


def test_example_site_file_matches_the_install_guide() -> None:
    said = CliRunner().invoke(app, ["config", "example", "site"]).output
    every = said.replace("# operators:", "operators:")
    assert parse(every.encode(), config_model("site"), "example") == parse(SITE.encode(), config_model("site"), "page")


BAD = {
    "edges: [edge-1]": [
        ("edges: [edge-2]", "edges: value 'edge-2': must be a list with edge-1: EdgeGateway/edge-gateway has it"),
        ("edges: [gw-a]", "gateways[0].name: value 'gw-a': must be a unique name"),
        ("edges: [../edge]", "edges[0]: value '../edge': must be a list of names, each a DNS label"),
        ("edges: [edge-1]\nedge: x", "edge: value 'x': unknown field; known here: orchestrators, edges, gateways"),
        ("edges: [edge-1]\nmanifests: nowhere", "nowhere: cannot be read: No such file or directory"),
    ],
    "  - {name: orch-3, address: 10.99.0.13}\n": [("", "orchestrators: value 'a list': must be an odd number")],
    "address: 10.99.0.13": [
        ("address: 10.99.0.12", "orchestrators[2].address: value '10.99.0.12': must be a unique address"),
        ("address: orch-3", "orchestrators[2].address: value 'orch-3': must be an IPv4 or IPv6 address"),
    ],
    "address: 10.10.0.11, ": [("", "gateways[0].address: missing: must be an IPv4 or IPv6 address")],
    "machine: orch-1": [("machine: gw-a", "operators[0].machine: value 'gw-a': must be one of orch-1, orch-2, orch-3")],
}


@pytest.mark.parametrize(("old", "new", "said"), [(old, *case) for old, cases in BAD.items() for case in cases])
def test_invalid_site_file_gives_one_error_and_creates_nothing(site: Path, old: str, new: str, said: str) -> None:
    assert old in SITE
    site.write_text(SITE.replace(old, new))
    code, found = apply(site)
    assert (code, said in found) == (ExitCode.BAD_INPUT, True), found
    assert not (site.parent / "pki").exists()


def test_site_apply_rejects_a_changed_etcd_member_address(site: Path) -> None:
    apply(site)
    site.write_text(SITE.replace("10.99.0.13", "10.99.0.14"))
    code, said = apply(site)
    assert code == ExitCode.BAD_INPUT
    assert (
        "orchestrators: value 'a list': must be as before (orch-1 10.99.0.11, orch-2 10.99.0.12, orch-3 10.99.0.13)"
        in said
    )


def test_site_apply_does_not_replace_a_ca_whose_key_is_missing(site: Path) -> None:
    apply(site)
    pki = site.parent / "pki"
    before = {path: path.read_bytes() for path in site.parent.rglob("*") if path.is_file()}
    key = (pki / "ca.key").rename(site.parent / "elsewhere")
    assert apply(site)[0] == ExitCode.UNREACHABLE
    site.write_text(SITE.replace("operators:", "  - {name: gw-c, address: 10.10.0.13}\noperators:"))
    code, said = apply(site)
    assert (code, f"{pki}/ca.key is missing" in said) == (ExitCode.NOT_FOUND, True), said
    key.rename(pki / "ca.key")
    del before[site]
    assert {path: path.read_bytes() for path in before} == before
    assert apply(site)[0] == ExitCode.DONE
    for name in ("ca.pem", "ca.key"):
        (pki / name).unlink()
    code, said = apply(site)
    assert (code, "has an authority" in said) == (ExitCode.REFUSED, True), said


def test_missing_ca_certificate_is_recreated_and_issued_ones_are_kept(site: Path) -> None:
    apply(site)
    pki = site.parent / "pki"
    (pki / "ca.pem").unlink()  # as after an interrupted run; 'ca.key' is written first
    before = {path: path.read_bytes() for path in pki.iterdir()}
    code, said = apply(site)
    assert code == ExitCode.DONE, said
    assert {path: path.read_bytes() for path in before} == before
    assert read_bundle(site.parent / "machines" / "gw-a.yaml").name == "gw-a"


def test_site_apply_repairs_a_key_that_does_not_match_its_certificate(site: Path) -> None:
    apply(site)
    pki = site.parent / "pki"
    (pki / "bgplb-node-gw-a.key").write_bytes(
        (pki / "bgplb-node-gw-b.key").read_bytes()
    )  # as after an interrupted renewal
    apply(site)
    assert read_bundle(site.parent / "machines" / "gw-a.yaml").name == "gw-a"


def test_site_apply_names_a_certificate_of_a_host_that_the_site_file_lacks(site: Path) -> None:
    assert "may still log in" not in apply(site)[1]
    (site.parent / "pki/bgplb-edge-old.pem").write_bytes((site.parent / "pki/bgplb-edge-edge-1.pem").read_bytes())
    assert "note: bgplb-edge-old may still log in to etcd" in apply(site)[1]


def test_site_apply_names_an_obstructing_file_and_the_fix(site: Path) -> None:
    manifest = site.parent / "manifests" / "web.yaml"
    odd = manifest.rename(manifest.with_name("my web.yaml"))
    code, said = apply(site)
    assert (code, "manifests: value 'my web.yaml': must be a folder of files with names such as" in said) == (3, True)
    assert not (site.parent / "pki").exists()
    odd.rename(manifest)
    (site.parent / "machines").write_text("")
    assert "machines: exists and is not a folder" in apply(site)[1]
    (site.parent / "machines").unlink()
    key = site.parent / "pki" / "bgplb-node-gw-a.key"
    key.unlink()
    assert f"{key} is missing: restore it, or remove {key.with_suffix('.pem')} too" in apply(site)[1]
    key.with_suffix(".pem").unlink()
    assert apply(site)[0] == ExitCode.DONE


def test_site_apply_and_manual_setup_give_the_same_configuration(site: Path) -> None:
    apply(site)
    by_hand = read_page("docs/guides/install-manual.md")
    roles = {"orch-1": "orchestrator", "edge-1": "edge-agent", "gw-a": "node-agent"}
    for section, (name, role) in zip(("Orchestrators", "Edge", "Gateways"), roles.items(), strict=True):
        made = bundle_files(read_bundle(site.parent / "machines" / f"{name}.yaml"), ETC)
        said = parse(by_hand.section(section).blocks("yaml")[0].encode(), config_model(role), "by hand")
        assert parse(made[f"{role}.yaml"].text.encode(), config_model(role), "made") == said
    settings = set(by_hand.blocks("ini")[0].replace("/etc/etcd", str(ETC)).splitlines())
    settings.remove(f"ETCD_DATA_DIR={BUNDLED.data_dir}")
    settings.add(f"ETCD_DATA_DIR={HOST.data_dir}")  # until a host with the packages installs the bundle
    made = bundle_files(read_bundle(site.parent / "machines" / "orch-1.yaml"), ETC)
    settings.add(f"ETCD_CLIENT_CRL_FILE={ETC}/etcd.crl")  # a manual setup has no command that revokes
    assert {line for line in made["etcd.env"].text.splitlines() if line.startswith("ETCD_")} == settings
    load(site.parent / "etcd-root.yaml", config_model("cli"))
    assert made["manifests/web.yaml"].text == MANIFESTS


@pytest.mark.parametrize(("name", "role"), [("edge-1", "edge-agent"), ("gw-a", "node-agent")])
def test_an_orchestrator_behind_nat_may_also_run_an_agent(site: Path, name: str, role: str) -> None:
    site.write_text(SITE.replace("name: orch-3,", f"name: {name}, endpoint: three.example.net,"))
    assert apply(site)[0] == ExitCode.DONE
    shared, other = (bundle_files(read_bundle(site.parent / f"machines/{each}.yaml"), ETC) for each in (name, "gw-b"))
    agent, orchestrator = (parse(shared[f"{r}.yaml"].text.encode(), config_model(r), r) for r in (role, "orchestrator"))
    assert len({agent.run_dir, agent.state_dir, orchestrator.run_dir, orchestrator.state_dir}) == 4
    assert [shared[each.etcd.key.name].owner for each in (agent, orchestrator)] == ["root", "bgplb"]
    assert "https://10.99.0.13:2379" in agent.etcd.endpoints
    assert "https://three.example.net:2379" in other["node-agent.yaml"].text


def tampered(text: str) -> Iterator[tuple[str, str]]:
    """Files modified in transit, each with its expected error."""
    other = yaml.safe_load(text)
    yield text.replace("lan:", "files: {../../etc/shadow: x}\nlan:"), "files: value 'a mapping': unknown field"
    yield text.replace("lan:", "manifests: {../../etc/shadow: x}\nlan:"), "names such as web.yaml, without a folder"
    yield (
        text.replace("lan:", "manifests: {web.yaml: x}\nlan:"),
        "manifests: value 'a mapping': must be left out where role is",
    )
    yield text.replace("name: gw-a", "name: ../gw-a"), "name: value '../gw-a': must be a node's name"
    yield text.replace("name: gw-a", "name: gw-b"), "login: value hidden: must be a certificate for bgplb-node-gw-b"
    yield text.replace("role: node-agent", "role: edge-agent"), "lan: value 'a mapping': must be left out where role is"
    yield (
        text.replace("role: node-agent", "role: root"),
        "role: value 'root': must be orchestrator, edge-agent or node-agent",
    )
    yield text.replace("schema: 1", "schema: 2"), "schema: value '2': must be 1"
    yield text.replace("key: |", "kye: |"), "login.kye: value hidden: unknown field"
    yield yaml.safe_dump({**other, "login": other["login"]["key"]}), "login: value hidden: must be a mapping with"
    yield (
        re.sub(r"(BEGIN PRIVATE KEY-----\n)\s+\S+\n", r"\1", text),
        "login: value hidden: must be a certificate and its key in PEM",
    )
    yield text + "#" * 2**20, "larger than 1048576 bytes"


def test_tampered_host_bundle_is_rejected_without_showing_its_key(site: Path) -> None:
    apply(site)
    file = site.parent / "machines" / "gw-a.yaml"
    good = file.read_text()
    (secret,) = keys(good)
    for text, said in tampered(good):
        file.write_text(text)
        with pytest.raises(BgplbError) as caught:
            read_bundle(file)
        assert said in str(caught.value), (said, str(caught.value))
        assert secret[:12] not in str(caught.value)


def test_symlinked_or_group_readable_host_bundle_is_rejected(site: Path, tmp_path: Path) -> None:
    apply(site)
    file, link = site.parent / "machines" / "gw-a.yaml", tmp_path / "link.yaml"
    link.symlink_to(file)
    with pytest.raises(BgplbError, match=r"link\.yaml: "):
        read_bundle(link)
    file.chmod(0o640)
    with pytest.raises(BgplbError, match="chmod 600"):
        read_bundle(file)


def test_site_join_requires_root(site: Path, tmp_path: Path) -> None:
    nobody = Environment(etc=tmp_path / "etc", is_root=lambda: False)
    done = CliRunner().invoke(app, ["site", "join", str(site)], obj=nobody)
    assert (done.exit_code, "use sudo" in done.output) == (ExitCode.PREREQUISITE, True)


def test_site_join_rejects_a_bundle_with_expired_certificates(site: Path, tmp_path: Path) -> None:
    apply(site)
    late = Environment(etc=tmp_path / "etc", is_root=lambda: True, wall_ms=lambda: wall_ms() + 900 * 86_400_000)
    done = CliRunner().invoke(app, ["site", "join", str(site.parent / "machines" / "gw-a.yaml")], obj=late)
    assert (done.exit_code, "login: its certificate expired on" in done.output) == (ExitCode.BAD_INPUT, True), (
        done.output
    )


@pytest.fixture
def gateway(site: Path) -> dict[str, File]:
    """The files of gw-a, owned by the current user."""
    apply(site)
    return files_owned_by_current_user(read_bundle(site.parent / "machines" / "gw-a.yaml"))


def files_owned_by_current_user(machine: HostBundle) -> dict[str, File]:
    me = pwd.getpwuid(os.getuid()).pw_name
    return {name: replace_owner(file, me) for name, file in bundle_files(machine, ETC).items()}


def replace_owner(file: File, name: str) -> File:
    return file._replace(owner=name)


def put(etc: Path, files: Mapping[str, File], name: str = "gw-a") -> Change:
    change = plan_change(etc, name, files)
    apply_change(etc, change)
    return change


def test_site_join_writes_files_once_and_keeps_operator_edits(gateway: dict[str, File], tmp_path: Path) -> None:
    etc = tmp_path / "etc"
    etc.mkdir()
    first = put(etc, gateway)
    assert set(first.write) == set(gateway) == {path.name for path in etc.iterdir()} - {RECORD_FILE}
    assert first.record.restart == ("bgplb-node-agent",)
    modes = {path.name: path.stat().st_mode & 0o777 for path in etc.iterdir()}
    assert [name for name, mode in modes.items() if mode != 0o644] == [
        name for name in modes if name in (RECORD_FILE, "bgplb-node-gw-a.key")
    ]
    assert put(etc, gateway).write == {}

    config = etc / "node-agent.yaml"
    config.write_text("name: gw-a # as I want it\n")
    newer = gateway | {"node-agent.yaml": gateway["node-agent.yaml"]._replace(text="name: newer\n")}
    again = put(etc, newer)
    assert (dict(again.write), again.changed) == ({}, ("node-agent.yaml",))
    assert config.read_text() == "name: gw-a # as I want it\n"
    config.unlink()
    assert set(put(etc, newer).write) == {"node-agent.yaml"}
    assert set(put(etc, gateway).write) == {"node-agent.yaml"}, "ours, so it may be replaced"


def test_pending_restart_is_remembered_by_the_next_site_join(gateway: dict[str, File], tmp_path: Path) -> None:
    put(tmp_path, gateway)
    assert put(tmp_path, gateway).record.restart == ("bgplb-node-agent",)


def test_files_written_by_an_interrupted_site_join_are_not_mistaken_for_operator_edits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    me = pwd.getpwuid(os.getuid()).pw_name

    def ends_early(text: str) -> None:
        """Put the first of two files in place, and then find the disk full."""
        files = {name: File(text, me) for name in ("manifests/a.yaml", "manifests/b.yaml")}
        change = plan_change(tmp_path, "orch-1", files)
        write, done = atomic_file.write, []

        def some(path: Path, *args: Any, **named: Any) -> None:
            if path.name == "b.yaml":
                raise OSError(errno.ENOSPC, "No space left on device")
            write(path, *args, **named)
            done.append(path.name)

        with monkeypatch.context() as patched, pytest.raises(OSError, match="No space"):
            patched.setattr(atomic_file, "write", some)
            apply_change(tmp_path, change)
        assert "a.yaml" in done

    ends_early("first")
    ends_early("second")
    change = put(tmp_path, {"manifests/b.yaml": File("third", me)}, "orch-1")
    assert (set(change.write), change.remove, change.changed) == ({"manifests/b.yaml"}, ("manifests/a.yaml",), ())
    assert [path.name for path in (tmp_path / "manifests").iterdir()] == ["b.yaml"]


def test_site_join_reports_an_unknown_file_owner(tmp_path: Path) -> None:
    with pytest.raises(OSError, match=r"no such user.*'nobody-at-all'"):
        put(tmp_path, {"x.yaml": File("x", "nobody-at-all")})


def test_site_join_neither_replaces_nor_follows_a_symlink(gateway: dict[str, File], tmp_path: Path) -> None:
    etc, shadow = tmp_path / "etc", tmp_path / "shadow"
    etc.mkdir()
    shadow.write_text("root:*:")
    (etc / "node-agent.yaml").symlink_to(shadow)
    assert put(etc, gateway).changed == ("node-agent.yaml",)
    assert shadow.read_text() == "root:*:"


def test_site_join_deletes_a_removed_manifest_unless_it_was_edited(tmp_path: Path) -> None:
    me = pwd.getpwuid(os.getuid()).pw_name
    files = {f"manifests/{name}.yaml": File(name, me) for name in ("a", "b", "c")}
    put(tmp_path, files)
    (tmp_path / "manifests/b.yaml").write_text("mine")
    change = put(tmp_path, {"manifests/c.yaml": files["manifests/c.yaml"]})
    assert (change.remove, change.changed) == (("manifests/a.yaml",), ("manifests/b.yaml",))
    assert {path.name for path in (tmp_path / "manifests").iterdir()} == {"b.yaml", "c.yaml"}


def test_joined_host_rejects_a_bundle_of_another_host_or_site(gateway: dict[str, File], tmp_path: Path) -> None:
    put(tmp_path, gateway)
    with pytest.raises(InstallConflict, match="this host has already joined as gw-a, but the file is for gw-b"):
        put(tmp_path, gateway, "gw-b")
    (tmp_path / RECORD_FILE).unlink()
    with pytest.raises(InstallConflict, match="belongs to another site"):
        put(tmp_path, gateway | {"ca.pem": gateway["ca.pem"]._replace(text="another")})
