"""`bgplb restore` refuses a bad backup before it changes anything, and daemons follow only the latest restore."""

import gzip
import io
import json
import tarfile
from datetime import timedelta
from pathlib import Path
from random import Random

import pytest
from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.client.errors import ExitCode
from orchestrator.site.backup import archive
from orchestrator.site.backup.archive import ETCD, HEADER, pack, unpack
from orchestrator.site.backup.outside import outside_paths
from orchestrator.site.backup.restore import next_counter, next_meta
from orchestrator.store.identity.generation import Meta, SavedIdentity, compare
from orchestrator.store.identity.recovery import RecoveryState
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from tests.support.backup_samples import CURRENT

KEYS = Keys()
GOOD = CURRENT.read_bytes()
BACKUP, PLAIN = unpack(GOOD), gzip.decompress(GOOD)


def repacked(changes=(), extra=None):
    """The sample with members changed by a function of their content, or dropped for None; and one more member."""
    buffer, changes = io.BytesIO(), dict(changes)
    with tarfile.open(CURRENT) as source, tarfile.open(fileobj=buffer, mode="w:gz") as target:
        for member in source:
            data = source.extractfile(member).read() if member.isreg() else b""
            if member.name in changes and changes[member.name] is None:
                continue
            data = changes.get(member.name, bytes)(data)
            member.size = len(data)
            target.addfile(member, io.BytesIO(data))
        if extra:
            member = tarfile.TarInfo(extra[0])
            member.type, member.linkname = extra[1], "ca.pem"
            target.addfile(member)
    return buffer.getvalue()


def with_fields(name, **fields):
    return repacked({name: lambda data: json.dumps(json.loads(data) | fields).encode()})


def with_key(key, value):
    etcd = archive.EtcdContent(BACKUP.etcd.keys | {key: value}, BACKUP.etcd.users)
    return pack(archive.Backup(BACKUP.header, etcd, BACKUP.files))


def flipped(offset):
    data = bytearray(GOOD)
    data[offset] ^= 1
    return bytes(data)


BAD = {
    "empty": (b"", "it is empty"),
    "text": (b"kind: EIPPool\n", "no gzip file"),
    "no tar": (gzip.compress(b"text" * 500), "no valid tar archive"),
    "half": (GOOD[: len(GOOD) // 2], "truncated"),
    "last byte missing": (GOOD[:-1], "truncated"),
    "two backups": (GOOD + GOOD, "must hold one backup"),
    "greeting": (b"Welcome\n" + GOOD, "tail -c +9"),
    "tar without its end": (PLAIN[: PLAIN.rindex(b"ustar") - 257], "truncated"),
    "flipped bit": (flipped(len(GOOD) // 2), "damaged"),
    "wrong checksum": (flipped(-6), "damaged"),
    "foreign archive": (repacked({HEADER: None}), "not a bgplb backup"),
    "newer format": (with_fields(HEADER, format=archive.FORMAT + 1, created=[]), "update bgplb"),
    "newer release": (with_fields(HEADER, version="10.0.0"), "update bgplb"),
    "newer store": (with_key(KEYS.meta, encode(Meta("g", format=99))), "update bgplb"),
    "newer record": (with_key(KEYS.machine("pool", "web"), b'{"schema": 99}'), "update bgplb"),
    "bad counter": (with_key(KEYS.epoch_counter, b"seven"), "counter/epoch"),
    "foreign key": (with_key("/other", b""), "must be below /bgplb/v1/"),
    "foreign role": (with_fields(ETCD, users={"bgplb-node-gw-a": "root"}), "a role of bgplb"),
    "no etcd": (repacked({ETCD: None}), "it lacks etcd.json"),
    "no CA key": (repacked({"etc/site/pki/ca.key": None}), "it lacks etc/site/pki/ca.key"),
    "another CA key": (repacked({"etc/site/pki/ca.key": lambda _: BACKUP.read("site/pki/root.key")}), "and its key"),
    "unknown setting": (repacked({"etc/site/site.yaml": lambda data: data + b"colour: red\n"}), "colour"),
    "newer manifest": (repacked({"etc/manifests/gateways.yaml": lambda data: data + b"  colour: red\n"}), "colour"),
    "bad registry": (repacked({"etc/join/registry.json": lambda _: b"["}), "registry.json"),
    "absolute path": (repacked(extra=("/etc/x", tarfile.REGTYPE)), "a path below etc/"),
    "parent path": (repacked(extra=("etc/../x", tarfile.REGTYPE)), "a path below etc/"),
    "long name": (repacked(extra=("etc/" + "x" * 255, tarfile.REGTYPE)), "too long"),
    "below a file": (repacked(extra=("etc/ca.pem/x", tarfile.REGTYPE)), "must follow its directory"),
    "duplicate": (repacked(extra=("etc/./ca.pem", tarfile.REGTYPE)), "occurs twice"),
    "symbolic link": (repacked(extra=("etc/x", tarfile.SYMTYPE)), "a plain file or a directory"),
    "hard link": (repacked(extra=("etc/x", tarfile.LNKTYPE)), "a plain file or a directory"),
    "device": (repacked(extra=("etc/x", tarfile.CHRTYPE)), "a plain file or a directory"),
}


@pytest.fixture
def restore(tmp_path, monkeypatch):
    monkeypatch.setattr("orchestrator.site.preflight.check_programs", lambda: pytest.fail("it would change this host"))
    monkeypatch.setattr("orchestrator.site.local_network.addresses", lambda: {"203.0.113.10"})

    def run(data, *options):
        (file := tmp_path / "backup").write_bytes(data)
        env = Environment(etc=tmp_path / "etc", is_root=lambda: True)
        return CliRunner().invoke(app, ["restore", str(file), *options], obj=env, catch_exceptions=False)

    return run


@pytest.mark.parametrize("case", BAD)
def test_a_bad_backup_gets_one_error_and_changes_nothing(case, restore, tmp_path):
    data, reason = BAD[case]
    result = restore(data, "--force")
    (line,) = result.output.splitlines()
    assert result.exit_code == ExitCode.BAD_INPUT
    assert reason in line
    assert line.endswith("nothing was changed")
    assert not (tmp_path / "etc").exists()


def test_backup_decompression_is_bounded(restore, monkeypatch):
    monkeypatch.setattr(archive, "MAX_BYTES", 1 << 20)
    assert "too large" in restore(gzip.compress(bytes(2 << 20))).output
    assert "too large" in restore(GOOD + bytes(2 << 20)).output


def large_tar(name, mode):
    buffer, member = io.BytesIO(), tarfile.TarInfo(name)
    member.size = 3 << 20
    with tarfile.open(fileobj=buffer, mode=mode) as tar:
        tar.addfile(member, io.BytesIO(Random(0).randbytes(member.size)))
    return buffer.getvalue()


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda: bytes(3 << 20), "no gzip file"),
        (lambda: gzip.compress(Random(0).randbytes(3 << 20), 1), "no valid tar archive"),
        (lambda: large_tar("photos/1.jpg", "w"), "begins with photos/1.jpg"),
        (lambda: large_tar("photos/1.jpg", "w:gz"), "begins with photos/1.jpg"),
    ],
)
def test_large_file_of_another_kind_is_refused_by_its_beginning(make, said):
    stream = io.BytesIO(make())
    with pytest.raises(archive.BadBackup, match=said):
        archive.read_file(stream)
    assert stream.tell() <= 1 << 20


@pytest.mark.parametrize("mode", ["w", "w:gz"])
@pytest.mark.parametrize("first", [HEADER, f"./{ETCD}", "etc/site.yaml"])
def test_large_backup_is_read_whole(first, mode):
    data = large_tar(first, mode)
    assert archive.read_file(io.BytesIO(data)) == data


def test_backup_that_was_gunzipped_or_got_a_newline_is_whole():
    assert unpack(PLAIN) == unpack(GOOD + b"\r\n") == BACKUP


def test_configured_paths_outside_the_backup_are_named():
    etc = Path("/etc/bgplb")
    assert outside_paths(BACKUP.files, etc) == {}
    edits = {
        "orchestrator.yaml": b"manifests: /etc/bgplb/../pools\nstate_dir: /srv/state\netcd: {prefix: /own/}",
        "edge-agent.yaml": b"bird: {local_include: /etc/bird/own.conf}",
        "etcd.env": b'ETCD_KEY_FILE="/srv/etcd.key"',
        "cli.yaml": b"[",
    }
    assert outside_paths({name: archive.Entry(data, 0o600) for name, data in edits.items()}, etc) == {
        "/etc/bgplb/../pools": "manifests in orchestrator.yaml",
        "/etc/bird/own.conf": "bird.local_include in edge-agent.yaml",
        "/srv/etcd.key": "ETCD_KEY_FILE in etcd.env",
    }


def test_restore_on_a_configured_host_needs_force(restore, tmp_path):
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/joined.json").write_text('{"machine": "other"}')
    result = restore(GOOD)
    assert (result.exit_code, "--force" in result.output) == (ExitCode.REFUSED, True)
    assert [path.name for path in (tmp_path / "etc").iterdir()] == ["joined.json"]


def test_backup_repacked_with_tar_unpacks_to_the_same_content():
    assert unpack(repacked(extra=("./etc", tarfile.DIRTYPE))) == BACKUP


def test_later_restore_of_a_backup_sets_a_higher_epoch_counter_that_fits_32_bits():
    created, epoch = BACKUP.header.created, BACKUP.etcd.epoch()
    early, first, second, late = (next_counter(BACKUP, created + timedelta(hours=each)) for each in (-5, 0, 1, 10**6))
    assert epoch + 1000 < early == first < second - 1000
    assert late < 2**31, "BGP carries the epoch in 32 bits"


def test_daemon_accepts_the_most_recently_restored_etcd_and_rejects_earlier_generations():
    original, created = BACKUP.etcd.meta(), BACKUP.header.created
    first, second = (next_meta(BACKUP, f"restore-{n}", created + timedelta(hours=n)) for n in (1, 2))
    assert original.generation in first.accepts, "for daemons that do not know the time of a restore"
    memory = SavedIdentity(1, original.generation, 9000)
    for meta in (first, second):
        memory = compare(memory, meta, 2, 10)
        assert memory.generation == meta.generation
    for meta in (original, first):
        assert "expected generation restore-2" in compare(memory, meta, 2, 10**6)
    assert "went back" in compare(memory, second, 2, 5)
    accepted = RecoveryState(second, 1, 0, 0, (), frozenset()).next_meta("accepted", "")
    assert "expected generation accepted" in compare(compare(memory, accepted, 2, 5), first, 2, 10)
