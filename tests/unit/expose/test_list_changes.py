"""`bgplb expose` judges and reports what a list change does to a port's clients."""

import json
import random
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from fsm.access import count_outside
from fsm.records.address_lists import Ranges
from orchestrator.client.errors import ExitCode
from tests.support.cli.exposing import HOST, change, expose, files, folder, mapping
from tests.support.config.published_lists import ONE, SEVERAL_SERVICES, SIX
from tests.support.pinned import unavailable
from tests.support.repository.pages import read_page

__all__ = ["folder"]


@pytest.fixture(autouse=True)
def web(folder, monkeypatch):
    monkeypatch.chdir(folder.parent)
    expose(folder, f"443 --to {HOST}")


def zone(name, count, first=0, *more):
    Path(name).parent.mkdir(exist_ok=True)
    lines = [*(f"10.{n // 256}.{n % 256}.0/25" for n in range(first, first + count)), *more, ""]
    Path(name).write_text("\n".join(lines))
    return f"--deny-file {name}"


def test_the_file_of_one_ip_version_keeps_that_of_the_other(folder):
    expose(folder, "443 --to fd00::20")
    output = expose(folder, f"443 {zone('v4.zone', 200)}")
    assert "IPv4: this shuts out 200 ranges with 25,600 addresses (10.0.0.0/25, " in output
    assert "IPv6: this changes nothing" in output
    assert "warning" not in output
    before = files(folder)
    dry_run = change(folder, *zone("v6.zone", 0, 0, SIX).split(), "--dry-run")
    assert (files(folder), "this" in dry_run.stdout.replace("this file", "")) == (before, False)
    for output in (dry_run.stderr, expose(folder, "443 --deny-file v6.zone")):
        assert "443/tcp over IPv4: this changes nothing" in output
        assert f"443/tcp over IPv6: this shuts out {SIX}\n" in output
        assert "warning" not in output


def deny_lists(folder):
    return sorted(each.ranges for each in mapping(folder).deny_lists)


def test_a_deny_file_replaces_only_the_one_of_its_name(folder):
    for name, count in (("bans.ssh", 1), ("bans.web", 2), ("drop.txt", 3), ("new/bans.ssh", 4)):
        expose(folder, f"443 {zone(name, count, 10 * count)}")
    assert deny_lists(folder) == [2, 3, 4]
    before = files(folder)
    expose(folder, "443 --deny-file bans.web")
    assert files(folder) == before
    Path("bans.web").unlink()
    assert "lifts the block on 10.0.20.0/25" in expose(folder, "443 --undeny-file bans.web")
    assert "changes nothing" in expose(folder, "443 --undeny-file bans.web")
    expose(folder, f"443 --undeny-file {mapping(folder).deny_lists[0].name}")
    assert deny_lists(folder) == [4]
    expose(folder, "443 --deny-file none --deny-file drop.txt")
    assert (deny_lists(folder), len(list(folder.glob("list-*")))) == ([3], 1)


def test_a_list_that_is_named_by_its_digest_alone_is_replaced_by_its_stem(folder):
    expose(folder, f"443 {zone('drop.txt', 1)}")
    (ref,) = mapping(folder).deny_lists
    for file in folder.glob("*.yaml"):
        file.write_text(file.read_text().replace(ref.name, f"drop-{ref.digest[:12]}"))
    expose(folder, f"443 {zone('drop.txt', 2, 5)}")
    assert deny_lists(folder) == [2]


def test_a_deny_file_never_displaces_another_silently(folder):
    expose(folder, f"443 {zone('xx/ipv4.txt', 1)} {zone('yy/ipv4.txt', 2)} {zone('c.txt', 3)} {zone('d.txt', 4)}")
    assert "has 2 files of that name" in expose(folder, f"443 {zone('xx/ipv4.txt', 5)}", ExitCode.BAD_INPUT)
    assert "would have 5 deny files" in expose(folder, f"443 {zone('e.txt', 5)}", ExitCode.BAD_INPUT)
    assert deny_lists(folder) == [1, 2, 3, 4]


def test_a_file_without_the_ports_ip_version_blocks_nobody(folder):
    assert "v6.zone blocks nobody" in expose(folder, f"80 --to {HOST} {zone('v6.zone', 0, 0, SIX)}")


def test_an_update_names_only_the_clients_whose_fate_changes(folder):
    expose(folder, f"80 --to {HOST}")
    expose(folder, f"80,443 {zone('drop.txt', 200)} --deny 10.0.0.0/24")
    output = expose(folder, f"80,443 {zone('drop.txt', 199, 2)}")
    assert "443/tcp, 80/tcp over IPv4: this lifts the block on 10.0.1.0/25; it shuts out 10.0.200.0/25\n" in output
    assert "warning" not in output


def test_a_deliberate_removal_is_reported_without_a_warning(folder):
    for words in ("--deny-file none", zone("next/drop.txt", 0, 0, "# EOF")):
        expose(folder, f"443 {zone('drop.txt', 200)}")
        output = expose(folder, f"443 {words}")
        assert ("lifts the block on 200 ranges" in output, "warning" in output) == (True, False)


def test_an_allow_list_says_whom_it_drops(folder):
    assert "this shuts out everyone except 192.0.2.7\n" in expose(folder, "443 --allow 192.0.2.7")
    output = expose(folder, "443 --allow 192.0.2.9")
    assert "this lets in 192.0.2.9; it shuts out 192.0.2.7\n" in output
    assert "warning: the allow-list is replaced as a whole" in output
    assert "warning" not in expose(folder, "443 --allow 192.0.2.0/24")
    assert "lets in everyone who is not denied; it shuts out 192.0.2.1\n" in expose(
        folder, "443 --allow any --deny 192.0.2.1"
    )
    assert "over IPv4" not in expose(folder, "443 --limit 5")


def test_files_of_one_name_are_told_apart(folder):
    expose(folder, f"443 {zone('xx/ipv4.txt', 900)}")
    expose(folder, f"443 {zone('xx/ipv4.txt', 901)} {zone('yy/ipv4.txt', 200, 1000)}")
    for large, small, error in ((902, 50, "yy/ipv4.txt: has 50 "), (400, 201, "xx/ipv4.txt: has 400 ")):
        words = f"443 {zone('xx/ipv4.txt', large)} {zone('yy/ipv4.txt', small, 1000)}"
        assert error in expose(folder, words, ExitCode.BAD_INPUT)
    assert [each.ranges for each in mapping(folder).deny_lists] == [901, 200]


def test_a_file_may_shrink_if_the_port_loses_little(folder):
    ipv6 = [f"2001:db8:{2 * n:x}::/48" for n in range(900)]
    expose(folder, f"443 {zone('drop.txt', 300, 0, *ipv6)}")
    for words in (zone("a/drop.txt", 300), f"{zone('b/drop.txt', 100)} {zone('rest.txt', 200, 100)}"):
        assert "changes nothing" in expose(folder, f"443 {words}")
    assert "warning" not in expose(folder, f"443 {zone('rest.txt', 0, 0, '10.0.0.0/8')}")


def test_counting_lost_ranges_agrees_with_sets():
    rng = random.Random(1)
    for _ in range(200):
        one, other = (set(rng.sample(range(12), rng.randrange(13))) for _ in range(2))
        ranges, others = (Ranges.merging((4, n, n) for n in each) for each in (one, other))
        expected = sum(other.isdisjoint(range(first, last + 1)) for first, last in ranges.of_version(4))
        assert count_outside(ranges, others, 4) == expected


@pytest.mark.slow
@pytest.mark.parametrize("provider", [*SEVERAL_SERVICES, "unknown"])
def test_the_printed_filter_selects_a_service_and_is_the_manuals(folder, provider):
    if shutil.which("jq") is None:
        unavailable("needs jq")
    expose(folder, "443 --to fd00::20")
    document = SEVERAL_SERVICES.get(provider, {"it's": {"v4": [ONE], "v6": [{"net": SIX}]}})
    Path("the ranges.json").write_text(json.dumps(document))
    (command,) = re.findall(r"(jq .*) \| bgplb", change(folder, "--allow-file", "the ranges.json").output)
    selected = subprocess.run(shlex.split(command), capture_output=True, check=True).stdout
    assert change(folder, "--allow-file", "-", stdin=selected).output.count("everyone except") == 2
    assert selected.decode().split() == [ONE, SIX]
    row = f"| {provider} | `{shlex.split(command)[2]}` |"
    assert provider == "unknown" or row in read_page("docs/guides/allow-lists.md").text.replace("\\|", "|")
