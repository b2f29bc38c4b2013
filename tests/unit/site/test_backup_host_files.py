"""What a backup and a restore do with the operator's files outside /etc/bgplb."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import structs

from orchestrator.config.etcd_service import BUNDLED, HOST
from orchestrator.site.backup import host_files
from orchestrator.site.backup.archive import BadBackup, Entry, pack, unpack
from orchestrator.site.systemd import HEADER
from tests.support import releases
from tests.support.backup_samples import CURRENT

HOOK, DEFAULTS = "/usr/local/libexec/bgplb-dns/mine", "/etc/default/bgplb-etcd"
DROP_IN, PROGRAM = "/etc/systemd/system/bgplb-orchestrator.service.d/override.conf", "/usr/local/bin/bgplb-etcd"
SAMPLE = unpack(CURRENT.read_bytes())
DNS = {"dns.yaml": Entry(b"names: [{name: www.example.net, hook: mine}]", 0o600)}


def host(root, files, mode=0o755):
    for path, text in files.items():
        (file := root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)
    return root / "etc/bgplb"


def backup_of(etc):
    held, named = host_files.collect(etc)
    data = pack(replace(SAMPLE, header=structs.replace(SAMPLE.header, omitted=named), host_files=held))
    return replace(unpack(data), files=DNS)


def warned(backup, etc):
    return {text.split()[0] for text in host_files.restore(backup, etc)}


@pytest.mark.root
def test_each_file_is_restored_or_named(tmp_path):
    files = {HOOK: "hook", DEFAULTS: "ETCD_CLIENT_CRL_FILE=/srv/crl", DROP_IN: "[Service]", PROGRAM: "etcd"}
    backup = backup_of(old := host(tmp_path / "old", files | {DROP_IN.replace("override", "bgplb-site"): HEADER}))
    assert backup.host_files.keys() == {HOOK, DEFAULTS, DROP_IN}
    assert host_files.omitted(backup, old).keys() == {PROGRAM, "/srv/crl"}
    assert warned(backup, old) == {"/srv/crl"}
    new = tmp_path / "new"
    assert warned(backup, host(new, {})) == {DEFAULTS, DROP_IN, PROGRAM, "/srv/crl"}
    (written,) = (path for path in new.rglob("*") if path.is_file())
    assert (written, written.read_text(), written.stat().st_mode & 0o777) == (new / HOOK[1:], "hook", 0o755)


def test_the_files_that_a_drop_in_uses_are_named(tmp_path):
    text = """[Service]
EnvironmentFile=-/etc/proxy.env
EnvironmentFile=/etc/bgplb/mine.env
#EnvironmentFile=/etc/unused.env
Environment="SSL_CERT_FILE=/opt/ca.pem" SSL_CERT_DIR=/etc/ssl/certs REQUESTS_CA_BUNDLE=/opt/bundle.pem
"""
    backup = replace(backup_of(host(tmp_path, {DROP_IN: text})), files={})
    assert host_files.omitted(backup, Path("/etc/bgplb")).keys() == {
        "/etc/proxy.env",
        "/opt/ca.pem",
        "/opt/bundle.pem",
    }


def test_a_restore_keeps_the_hosts_own_hook(tmp_path):
    backup = backup_of(host(tmp_path, {HOOK: "old"}))
    assert warned(backup, host(tmp_path, {HOOK: "new"})) == {HOOK}
    assert (tmp_path / HOOK[1:]).read_text() == "new"


@pytest.mark.parametrize(("size", "mode"), [(host_files.MAX_FILE_BYTES + 1, 0o755), (1, 0o777)])
def test_a_large_or_unprotected_hook_is_only_named(tmp_path, size, mode):
    backup = backup_of(host(tmp_path, {HOOK: "x" * size}, mode))
    assert (backup.host_files, list(backup.header.omitted)) == ({}, [HOOK])


def test_the_hook_of_an_earlier_backup_is_named(tmp_path):
    assert warned(replace(SAMPLE, files=DNS), host(tmp_path, {})) == {HOOK}


@pytest.mark.parametrize(("service", "text", "held"), [(HOST, "A=1", 1), (HOST, "# A=1", 0), (BUNDLED, "A=1", 0)])
def test_the_settings_of_debians_etcd_count_only_if_it_is_the_sites(tmp_path, monkeypatch, service, text, held):
    monkeypatch.setattr(host_files, "etcd_service", lambda: service)
    assert len(backup_of(host(tmp_path, {"/etc/default/etcd": text})).host_files) == held


def test_the_previous_release_reads_a_backup_with_such_files_and_passes_them_on(tmp_path):
    releases.unpack(releases.PREVIOUS, tmp_path, "orchestrator", "dataplane", "birdctl", "fsm")
    backup = replace(SAMPLE, host_files={HOOK: Entry(b"hook", 0o755), DROP_IN: Entry(b"[Service]", 0o644)})
    code = """import os, sys, orchestrator.site.backup.archive as old
assert old.__file__.startswith(os.getcwd())
sys.stdout.buffer.write(old.pack(old.unpack(sys.stdin.buffer.read())))"""
    assert unpack(subprocess.check_output([sys.executable, "-c", code], input=pack(backup), cwd=tmp_path)) == backup


def test_a_member_cannot_leave_its_folder():
    with pytest.raises(BadBackup, match="must be"):
        unpack(pack(replace(SAMPLE, host_files={f"{HOOK}/../../other": Entry(b"", 0o644)})))
