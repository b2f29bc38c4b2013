"""Address lists as people download them, and as the manifest folder keeps them."""

import gzip
import random
import zlib
from dataclasses import replace
from ipaddress import ip_address
from unittest.mock import Mock

import pytest

from dataplane.range_text import format_ranges
from fsm.access import without
from fsm.records.address_lists import MAX_PACKED_BYTES, MAX_RANGES, ListRef, PackedList, Ranges, _digest
from orchestrator.manifests import address_lists, list_files
from orchestrator.manifests.address_lists import StoredList, unused_files
from orchestrator.manifests.list_files import parse_list, parse_ranges, prefixes, read_list
from orchestrator.manifests.loader import read_intent, read_single
from orchestrator.site.backup import archive
from orchestrator.site.shared.folders import ManifestFolder
from orchestrator.store.schema.key_text import TOO_LARGE, capped_value
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from tests.support.backup_samples import CURRENT
from tests.support.config.texts import EDGE_GATEWAY, POOL

SAMPLE = """; Liste für Tests
192.0.2.0/25 ; SBL1
192.0.2.128/25,
\t192.0.2.7   # covered

198.51.100.10 - 198.51.100.20
198.51.100.15-198.51.100.30
2001:DB8::/48
::ffff:203.0.113.9
"""
MERGED = ["192.0.2.0/24", "198.51.100.10-198.51.100.30", "203.0.113.9", "2001:db8::/48"]


def hosts(count, step=2):
    return "".join(f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}\n" for n in range(0, count * step, step)).encode()


def stored(data, source="spam.txt"):
    return StoredList(parse_list(source, data))


def folder(field, used, *others):
    mapping = f"  portMappings: [{{protocol: TCP, port: 80, to: 192.0.2.1, {field}: [{used.name}]}}]\n"
    return {
        "g.yaml": EDGE_GATEWAY.encode(),
        "p.yaml": (POOL + mapping).encode(),
        **{x.file: x.content for x in (used, *others)},
    }


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_every_spelling_gives_the_same_merged_ranges(encoding, line_end):
    for text in (SAMPLE, SAMPLE.rstrip()):
        ranges = parse_list("", text.replace("\n", line_end).encode(encoding)).ranges
        assert [*format_ranges(ranges, 4), *format_ranges(ranges, 6)] == MERGED


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"", "has no address"),
        (b"# a header\n", "has no address"),
        (b"\n<!DOCTYPE html>\n192.0.2.1\n", "is a web page"),
        (b"404: Not Found", "'404: Not Found' must be"),
        (gzip.compress(b"192.0.2.1\n", mtime=0), "is compressed"),
        (hosts(200)[:-5], "line 200: '10.0.1' must be"),
        (b"\n\n192.0.2.1\n192.0.2.1\nx\n\nx\n", "line 5: 'x' must be"),
        (b'"192.0.2.1\n"192.0.2.2"\n', "line 1: .* must be closed with a second quote"),
        (b"1" * 200_000, "must be an address"),
        (b"# Entries         : 9 subnets, 99 unique IPs\n" + hosts(8), "has 8 of the 9 entries"),
        (
            b"10.0.0.1\n192.0.2.1/24\n",
            "line 2: '192.0.2.1/24' must be a prefix without host bits, such as 192.0.2.0/24",
        ),
        (b"192.0.2.9-192.0.2.1\n", "lower address first"),
        (b"192.0.2.1-2001:db8::1\n", "must be an address"),
        (b"192.0.2.0/33\n", "must be an address"),
        (b"192.0.2.010\n", "must be an address"),
        (b"192.0.2.1,192.0.2.9\n", "must be just an address"),
        (b"192.0.2.1;192.0.2.9\n", "must be just an address"),
        (b"192.0.2.0 255.255.255.0\n", "must be just an address"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_failed_download_or_an_ambiguous_line_is_refused(tmp_path, data, error):
    (tmp_path / "list.txt").write_bytes(data)
    with pytest.raises(ValueError, match=f"list.txt: .*{error}"):
        read_list(tmp_path / "list.txt", admits=False)


@pytest.mark.parametrize(
    "last", [b"10.0.1.14", b"10.0.0.1", b"192.0.2.0/24", b"192.0.2.1 ; SBL1", b"# end", b"2000::/3", b"ff00::/8"]
)
def test_a_long_list_needs_no_final_line_end(last):
    assert parse_list("", hosts(200) + last) == parse_list("", hosts(200) + last + b"\n")


@pytest.mark.parametrize("empty", [b"\n", b" \r\n", b",,,\n", b'""\n', b"# a comment\n"])
def test_a_file_of_empty_lines_costs_no_work_for_each(empty, monkeypatch):
    monkeypatch.setattr(list_files, "parse_range", parse := Mock(wraps=list_files.parse_range))
    assert parse_list("", empty * 10_000 + b"192.0.2.1\n").ranges.total == 1
    assert parse.call_count < 5


def test_entries_that_joined_lists_share_count_for_each_header():
    assert parse_list("", (b"# Entries         : 8 unique IPs\n" + hosts(8)) * 2).ranges.total == 8


def test_a_file_that_grows_while_it_is_read_is_refused(tmp_path, monkeypatch):
    path = tmp_path / "list.txt"
    path.write_bytes(hosts(200))

    def parse_during_download(source, data):
        path.write_bytes(hosts(300))
        return parse_list(source, data)

    monkeypatch.setattr(list_files, "parse_list", parse_during_download)
    with pytest.raises(ValueError, match="is still being written"):
        read_list(path, admits=False)


def test_the_limit_counts_merged_ranges():
    assert prefixes(parse_list("", hosts(1 << 17, step=1)).ranges, 4) == ["10.0.0.0/15"]
    with pytest.raises(ValueError, match="has 100,001 ranges after merging; a list may have 100,000"):
        parse_list("", hosts(MAX_RANGES + 1))


def test_a_list_must_fit_etcd_and_the_site(monkeypatch):
    monkeypatch.setattr(address_lists, "MAX_SITE_RANGES", 8)
    assert "those in use have 9 ranges" in str(read_intent(folder("denyLists", stored(hosts(9))), "").problems[0])
    monkeypatch.setattr(list_files, "MAX_PACKED_BYTES", 10)
    with pytest.raises(ValueError, match="when compressed"):
        parse_ranges(SAMPLE)


def test_merging_and_storing_keep_exactly_the_listed_addresses():
    rng = random.Random(1)
    for _ in range(50):
        given = [(4, first, first + rng.randrange(9)) for first in rng.sample(range(100), 12)]
        merged = Ranges.merging(given)
        ranges = parse_ranges(",".join(format_ranges(merged, 4))).packed.unpack(merged.digest)
        listed = {n for _, first, last in given for n in range(first, last + 1)}
        assert {n for n in range(120) if str(ip_address(n)) in ranges} == listed


def test_subtracting_ranges_agrees_with_sets():
    def ranges(numbers):
        return Ranges.merging((4, n, n) for n in numbers)

    rng = random.Random(1)
    for _ in range(200):
        one, other = (set(rng.sample(range(12), rng.randrange(13))) for _ in range(2))
        assert without(ranges(one), ranges(other)) == ranges(one - other)


def test_only_another_process_parses_the_manifest_of_a_file():
    used = stored(SAMPLE.encode())
    files = folder("denyLists", used)
    assert read_intent(files, "").address_lists[used.name] is used.given.ranges
    address_lists._parsed.clear()
    assert read_intent(files, "").address_lists[used.name] == used.given.ranges


@pytest.mark.parametrize("text", [b"1\n", b"5 0\n", b"-1 2\n", b"1 100000000\n"])
def test_invalid_stored_ranges_never_reach_nft(text):
    with pytest.raises(ValueError, match="invalid IPv4 ranges"):
        PackedList(zlib.compress(text)).unpack(_digest(text))


def test_a_much_shorter_list_replaces_its_predecessor_only_with_an_end_mark():
    old = stored(hosts(400))
    before = [ListRef(old.name)], {old.name: old.given.ranges}
    for accepted in (stored(hosts(200)), stored(b"# EOF\n"), stored(hosts(1), "other.txt")):
        accepted.check_replaces(*before)
    with pytest.raises(ValueError, match="has 199 ranges and would replace 400"):
        stored(hosts(199)).check_replaces(*before)


def test_a_pool_refers_to_its_list_by_digest_and_only_unused_generated_files_go():
    used, unused, edited = stored(SAMPLE.encode()), stored(hosts(1)), stored(hosts(2))
    files = folder("denyLists", used, unused) | {edited.file: edited.content.partition(b"\n")[2]}
    intent = read_intent(files, "")
    assert intent.pools[0].port_mappings[0].deny_lists == (ListRef(used.name, used.given.ranges.digest, 3),)
    assert unused_files(files, intent.origins, intent.pools) == {unused.file}
    assert all(read_single(name, data).ok for name, data in files.items())


@pytest.mark.parametrize("data", [b"# EOF\n", b"2001:db8::/32\n"])
def test_only_a_deny_list_may_lack_the_ip_version_of_its_port(data):
    assert read_intent(folder("denyLists", stored(data)), "").ok
    assert "no client could connect" in str(read_intent(folder("allowLists", stored(data)), "").problems[0])


def test_an_invalid_list_gives_one_error():
    used = stored(hosts(3))
    files = folder("allowLists", used) | {used.file: used.content.replace(b"10.0.0.2", b"10.0.0")}
    (problem,) = read_intent(files, "").problems
    assert f"{used.file}: AddressList/{used.name}: spec.ranges: line 2: '10.0.0' must be" in str(problem)


def test_servers_share_a_list_and_read_back_more_than_an_agent_may_write(tmp_path):
    (tmp_path / "manifests").mkdir()
    files = folder("denyLists", stored(hosts(3)))
    assert ManifestFolder(tmp_path).shareable(files, {}) == files
    large = bytes(1 << 20)
    assert capped_value(large, Keys().shared_files.encode()) is large
    assert capped_value(large, Keys().observed("edge", "a", "spec", "files").encode()) == TOO_LARGE


def test_a_file_that_cannot_be_searched_does_not_keep_servers_from_updating_a_list(tmp_path):
    (tmp_path / "manifests/old").mkdir(parents=True)
    (tmp_path / "manifests/old/export.yaml").write_text(POOL + "#" * (1 << 20))
    old, new = (folder("denyLists", stored(hosts(count))) for count in (3, 4))
    assert ManifestFolder(tmp_path).shareable(new, old) == new


def test_a_backup_takes_a_list_of_the_largest_stored_size():
    backup = archive.unpack(CURRENT.read_bytes())
    spam = stored(hosts(3))
    key = Keys().desired("edge", "vps", "list", spam.given.ranges.digest)
    backup.etcd.keys[key] = encode(PackedList(bytes(MAX_PACKED_BYTES)))
    files = {**backup.files, f"manifests/{spam.file}": archive.Entry(spam.content, 0o644, "root", "root")}
    restored = archive.unpack(archive.pack(replace(backup, files=files)))
    assert (restored.files, restored.etcd.keys[key]) == (files, backup.etcd.keys[key])
