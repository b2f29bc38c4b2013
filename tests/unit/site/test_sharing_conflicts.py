"""Changes that servers make without knowing of each other: to receivers, DNS names, manifests and join records."""

import json
from random import Random

import pytest

from orchestrator.manifests.shared import Snapshot
from orchestrator.site.shared import history
from orchestrator.site.shared.conflicts import lost_deletion
from tests.support.notify.sharing_site import DNS, RECEIVERS, SEEDS, Server, agreed, exchange, losers, play


@pytest.fixture(params=[RECEIVERS, DNS])
def servers(request, tmp_path):
    return [Server(tmp_path / name, file=request.param) for name in "abc"]


def test_changes_of_different_entries_all_survive(servers):
    a, b, c = servers
    a.edit(old="one")
    exchange(*servers)
    a.edit(pager="two")
    b.edit(mail="three")
    c.edit(old=None)
    assert agreed(*servers) == {"pager": "two", "mail": "three"}
    assert not losers(*servers)


def test_the_loser_of_a_conflict_is_kept_privately_and_reported_until_it_is_deleted(servers):
    a, b, _ = servers
    a.edit(hook="hunter1")
    late = a.message()
    b.edit(hook="hunter2")
    b.edit(hook="hunter3")
    assert agreed(*servers) == {"hook": "hunter3"}
    assert a.losers() == [{"hook": "hunter1"}]
    (copy,) = a.etc.glob("*.orig")
    assert copy.stat().st_mode & 0o777 == 0o600
    assert copy.name in a.warnings() and "hunter" not in str(a.reports)
    copy.unlink()
    b.receive(late)
    exchange(*servers)
    assert a.warnings() == b.warnings() == ""


@pytest.mark.parametrize(("edits", "result", "loser"), [("p", {}, {"hook": "p"}), ("pq", {"hook": "q"}, {})])
def test_a_deletion_conflicts_with_an_edit(servers, edits, result, loser):
    a, b, _ = servers
    a.edit(hook="one")
    exchange(a, b)
    a.edit(hook=None)
    for value in edits:
        b.edit(hook=value)
    assert agreed(a, b) == result
    assert losers(a, b) == [loser]


def test_additions_beyond_the_limit_are_kept_as_losers(servers):
    a, b, _ = servers
    a.edit(**{f"z{number}": "one" for number in range(15)})
    exchange(a, b)
    a.edit(pager="two")
    b.edit(mail="three")
    assert len(found := agreed(a, b)) == 16 and "mail" in found
    assert losers(a, b) == [{"pager": "two"}]


@pytest.mark.parametrize(("draft", "problem"), [("[", "not valid YAML"), ("schema: 2", "schema")])
def test_a_file_that_is_invalid_here_is_not_replaced_and_catches_up_later(servers, draft, problem):
    a, b, _ = servers
    b.file.write_text(draft)
    a.edit(pager="one")
    exchange(a, b)
    assert b.file.read_text() == draft and problem in b.warnings()
    b.file.unlink()
    assert b.run_pass()
    assert agreed(b, a) == {"pager": "one"} and not b.warnings()


@pytest.mark.parametrize("own_names", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_random_edits_and_partitions_lose_nothing_and_bring_nothing_back(tmp_path, seed, own_names):
    servers = [Server(tmp_path / name, file=[RECEIVERS, DNS][seed % 2]) for name in "abc"]
    assert not play(Random(seed), servers, own_names=own_names)
    assert not (own_names and losers(*servers))


def contents(snapshot):
    return {path: file.data for path, file in snapshot.files.items()}


def test_a_manifest_that_is_deleted_and_edited_around_a_restore_of_etcd_is_a_conflict():
    start = history.changed(Snapshot(), {"web": b"1"})
    deleted = history.changed(start, {})
    edited = history.changed(history.changed(start, {"web": b"2"}), {"web": b"3"})
    snapshot, lost = history.merged(edited, deleted)
    assert (contents(snapshot), lost) == ({}, {"web": b"3"})
    snapshot, lost = history.merged(deleted, edited)
    assert (contents(snapshot), lost) == ({"web": b"3"}, {"web": lost_deletion("web").encode()})


@pytest.mark.parametrize("name", ["gw-a", "gw-b"])
def test_join_records_conflict_only_if_two_hosts_took_one_name(name):
    def joined(gateway, key):
        text = json.dumps({"gateways": {gateway: {"key": key}}})
        return history.changed(Snapshot(), {history.REGISTRY: text.encode()})

    snapshot, lost = history.merged(ours := joined("gw-a", "1"), joined(name, "2"))
    assert json.loads(contents(snapshot)[history.REGISTRY])["gateways"].keys() == {"gw-a", name}
    assert lost == (contents(ours) if name == "gw-a" else {})


def test_random_edits_of_manifests_and_restores_of_etcd_lose_nothing():
    for seed in range(100):
        random = Random(seed)
        stored = [history.changed(Snapshot(), {"x": b"start"})]
        servers = stored * 3
        wanted = set()
        kept = set()
        for step, number in enumerate([*random.choices(range(3), k=20), 0, 1, 2, 0, 1]):
            is_restored = step < 20 and random.random() < 0.3
            snapshot, lost = history.merged(servers[number], random.choice(stored) if is_restored else stored[-1])
            kept.update(lost.values())
            if step < 20:
                files = contents(snapshot)
                wanted.discard(files.pop(path := random.choice("xyz"), None))
                if random.random() < 0.7:
                    files[path] = b"%d" % step
                    wanted.add(files[path])
                snapshot = history.changed(snapshot, files)
            servers[number] = snapshot
            stored.append(snapshot)
        assert servers == stored[-1:] * 3, seed
        assert wanted <= {*contents(stored[-1]).values(), *kept}, seed
