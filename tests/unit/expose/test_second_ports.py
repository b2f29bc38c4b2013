"""Every public port of a restricted service is restricted too, unless the user says `--allow any`."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from fsm.records.lans import Lan
from fsm.same_service import Surroundings, place_of, unsettled
from orchestrator.client.errors import ExitCode
from orchestrator.expose import site
from orchestrator.expose.homes import Homes
from orchestrator.manifests.folder import read_folder
from orchestrator.manifests.loader import digest_of
from tests.support.cli.exposing import HOST, expose, files, folder, pools
from tests.support.host_step import HIDDEN

__all__ = ["folder"]

A, B, C = "198.51.100.1", "198.51.100.2", "198.51.100.3"
A6, B6 = "2001:db8::1", "2001:db8::2"
ALL, ALL6 = {A, B, C}, {A6, B6}
WEB, SERVER = f"--to {HOST}:80", "203.0.113.1"


@pytest.fixture(autouse=True)
def lists(folder, monkeypatch):
    monkeypatch.chdir(folder.parent)
    Path("a.txt").write_text(f"{A}\n{A6}\n")
    Path("b.txt").write_text(f"{B}\n")


def clients(folder):
    """Return who may connect to each port, such as "8001/tcp" or "8001/tcp6"."""
    intent = read_folder(folder)
    lists = {each.digest: each for each in intent.address_lists.values()}
    return {
        x.label + "6" * (x.version == 6): {each for each in (ALL6 if x.version == 6 else ALL) if x.allows(each, lists)}
        for pool in intent.pools
        for x in pool.port_mappings
    }


def problems(folder):
    return sorted(each.name for each in unsettled(read_folder(folder).pools, Surroundings([SERVER])))


def run(folder, *commands, **options):
    for each in commands:
        expose(folder, each, **options)
    assert problems(folder) == []
    return list(clients(folder).values())


def independently(folder, *commands):
    """Write each exposure as if no other existed."""
    saved = {}
    for number, command in enumerate(commands, 1):
        expose(folder, f"{command} {HIDDEN} --pool-address {'fd79::' if 'fd00' in command else '10.79.0.'}{number}")
        for file in (*folder.glob("expose-*"), *folder.glob("list-*")):
            saved[file] = file.read_text()
            file.unlink()
    for file, text in saved.items():
        file.write_text(text)


SECOND_WAYS = {
    "port": f"8002 {WEB}",
    "shared pool": f"8002 {WEB} --share-pool",
    "address": f"8001 {WEB} --address 203.0.113.77",
    "server's address": f"8001 --to 192.168.1.21 --address {SERVER}",
    "range": f"70-90 --to {HOST}",
    "backup": f"8002 --to 192.168.1.21:80 --backup {HOST} {HIDDEN}",
}
RESTRICTIONS = {f"--allow {A}": {A}, "--allow-file a.txt": {A}, f"--deny {B}": {A, C}, "--deny-file b.txt": {A, C}}


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("restriction", RESTRICTIONS)
@pytest.mark.parametrize("second", SECOND_WAYS)
def test_another_way_to_the_service_is_restricted_in_either_order(folder, second, restriction, is_first):
    commands = [f"8001 {WEB} {restriction}", SECOND_WAYS[second]]
    assert run(folder, *(commands if is_first else reversed(commands))) == [RESTRICTIONS[restriction]] * 2


def test_other_services_stay_open(folder):
    others = f"8002 --to {HOST}:81", f"8001/udp {WEB}", "8003 --to 192.168.1.21:80"
    assert run(folder, f"8001 {WEB} --allow {A} --deny {B}", *others) == [{A}, ALL, ALL, ALL]


def test_a_copy_follows_its_original_and_says_so(folder):
    expose(folder, f"8001 {WEB} --allow {A}")
    assert "8002/tcp: it leads to a restricted service" in expose(folder, f"8002 {WEB}")
    assert "8001/tcp, 8002/tcp over IPv4: this lets in" in expose(folder, f"8001 --allow {B}")
    assert run(folder, f"8003 {WEB}", "8001 --allow-file a.txt") == [{A}] * 3
    assert run(folder, "8001 --allow any") == [ALL] * 3
    assert run(folder, f"8001 --allow {C}") == [{C}] * 3


def test_a_port_that_gets_another_target_meets_its_lists(folder):
    assert (
        run(folder, f"8001 {WEB} --allow {A} --deny {C}", f"8002 --to {HOST}:81 {HIDDEN}", f"8002 {WEB}") == [{A}] * 2
    )


def test_an_own_list_is_kept_and_never_widens_another(folder):
    assert run(folder, f"8001 {WEB} --allow {A}", f"8002 {WEB}", f"8002 --allow {A},{B}") == [{A}, {A, B}]
    assert run(folder, f"8001 --allow {B},{C}", f"8003 {WEB}") == [{B, C}, {A, B}, {B}]
    assert run(folder, "8002 --allow inherit") == [{B, C}] * 3
    assert run(folder, f"8002 --deny {C}") == [{B}] * 3


def test_inheriting_never_opens_the_only_restricted_port(folder):
    expose(folder, f"8001 {WEB} --allow {A}")
    expose(folder, f"8002 {WEB}")
    before = files(folder)
    assert "no other port" in expose(folder, "8001 --allow inherit", ExitCode.BAD_INPUT)
    assert "must stand alone" in expose(folder, f"8002 --allow inherit,{A}", ExitCode.BAD_INPUT)
    assert files(folder) == before


@pytest.mark.parametrize("is_first", [True, False])
def test_allow_any_is_remembered(folder, is_first):
    commands = [f"8002 {WEB} {HIDDEN} --allow any", f"8001 {WEB} --allow {A},{B} --deny {B}"]
    assert run(folder, *(commands if is_first else reversed(commands))) == [{A}, ALL]
    assert run(folder, "8002 --label web", f"8001 --allow {C} --deny-file b.txt") == [{C}, ALL]


def test_the_marks_change_no_digest(folder):
    expose(folder, f"8001 {WEB}")
    before = pools(folder)
    expose(folder, "8001 --allow any")
    assert (pools(folder) != before, digest_of(pools(folder))) == (True, digest_of(before))


def test_a_new_port_does_not_get_the_mark_of_a_removed_one(folder):
    shared = f"{WEB} --share-pool"
    commands = f"8001 {shared} --allow {A}", f"8002 {shared} --allow any", "remove 8002/tcp", f"8002 {shared}"
    assert run(folder, *commands) == [{A}] * 2


def test_a_copy_outlives_its_original(folder):
    assert run(folder, f"8001 {WEB} --allow {A}", f"8002 {WEB}", "remove 8001/tcp", f"8003 {WEB}") == [{A}] * 2


def test_bans_and_their_end_reach_all_ports(folder):
    assert run(folder, f"8001 {WEB}", f"8002 {WEB}", f"8002 --deny {C} --deny-file b.txt") == [{A}] * 2
    Path("b.txt").write_text(f"{A}\n")
    assert run(folder, f"8003 {WEB} --deny-file b.txt") == [{B}] * 3
    assert run(folder, f"8001 --undeny {C} --undeny-file b.txt") == [ALL] * 3


def test_an_open_port_passes_on_its_bans_but_lifts_none(folder):
    assert run(folder, f"8001 {WEB} --deny {A}", f"8002 {WEB}", "8002 --allow any --deny none") == [{B, C}, ALL]
    assert run(folder, f"8002 --deny {B}") == [{C}, {A, C}]


def test_a_range_takes_the_lists_of_all_its_services_and_passes_on_no_allow_list(folder):
    services = f"8001 {WEB} --allow {A},{B}", f"8002 --to {HOST}:81 --allow {B},{C}", f"8003 --to {HOST}:82"
    run(folder, *services, f"80-82 --to {HOST} {HIDDEN}")
    assert clients(folder) == {"80-82/tcp": {B}, "8001/tcp": {A, B}, "8002/tcp": {B, C}, "8003/tcp": ALL}


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(("restriction", "admitted"), [(f"--allow {A}", set()), ("--allow-file a.txt", {A6})])
@pytest.mark.parametrize("targets", [(HOST, "8001 --to [fd00::20]:80"), ("gateway", "8002 --to gateway:80 --ipv6")])
def test_the_other_ip_version_gets_the_lists_part_for_it(folder, targets, restriction, admitted, is_first):
    commands = [f"8001 --to {targets[0]}:80 {restriction}", targets[1]]
    assert run(folder, *(commands if is_first else reversed(commands))) == [admitted, {A}]


def test_typed_ranges_and_bans_reach_the_other_ip_version(folder):
    assert run(folder, "8001 --to fd00::20", f"8001 {WEB} --allow {A},{A6},{B6} --deny {B6}") == [{A6}, {A}]
    assert "nobody may connect" in expose(folder, f"8001 {WEB} --allow {B}")


def test_a_gateway_is_known_by_its_address(folder):
    commands = f"8001 --to gateway:80 --allow {A}", "8002 --to 192.168.1.11:80"
    assert run(folder, *commands, lan_address="192.168.1.11") == [{A}] * 2


def test_one_address_in_two_houses_is_two_hosts(folder, monkeypatch):
    def place(_, pool, group):
        return place_of(replace(group, lans=(Lan("a", ("gw-a",)), Lan("b", ("gw-b",)))), pool.lan)

    monkeypatch.setattr(Homes, "place", place)
    for command in (f"8001 {WEB} --lan gw-a --allow {A}", f"8002 {WEB} --lan gw-b", f"8003 {WEB} --lan gw-a"):
        expose(folder, f"{command} {HIDDEN}")
    assert list(clients(folder).values()) == [{A}, ALL, {A}]


class Gateways:
    """They look up the names of the saved manifests. `seen` has who could connect whenever the command waited."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.address, self.seen = folder, HOST, []
        monkeypatch.setattr(site, "fetch_status", lambda *_: self.status())
        monkeypatch.setattr(site, "poll_status", self.poll)

    def status(self):
        is_used = any("nas.lan" in text for text in files(self.folder).values())
        return {"pools": [{"names": [{"name": "nas.lan", "gateways": {"gw-a": self.address}}] * is_used}]}

    def poll(self, *_):
        self.seen.append(list(clients(self.folder).values()))
        yield self.status()


@pytest.fixture
def gateways(folder, monkeypatch):
    return Gateways(folder, monkeypatch)


@pytest.mark.parametrize("restriction", [f"--allow {A}", f"--deny {B},{C}"])
@pytest.mark.parametrize(("address", "admitted"), [(HOST, {A}), ("192.168.1.21", ALL)])
def test_a_name_is_closed_until_its_address_is_known(folder, gateways, address, admitted, restriction):
    gateways.address = address
    expose(folder, f"8001 {WEB} {restriction}")
    assert "nobody" not in expose(folder, f"8002 --to nas.lan:80 {HIDDEN}")
    assert (gateways.seen, list(clients(folder).values())) == ([[{A}, set()]], [{A}, admitted])
    expose(folder, f"8003 --to printer.lan:631 {HIDDEN}")
    assert len(gateways.seen) == 1


@pytest.mark.parametrize("is_first", [True, False])
def test_a_restricted_name_restricts_its_address(folder, gateways, is_first):
    commands = [f"8001 --to nas.lan:80 {HIDDEN} --allow {A}", f"8002 {WEB}"]
    for command in commands if is_first else reversed(commands):
        expose(folder, command)
    assert list(clients(folder).values()) == [{A}] * 2


def test_a_name_without_an_address_stays_closed_and_is_a_problem(folder, gateways):
    gateways.address = None
    expose(folder, f"8001 {WEB} --allow {A}")
    for _ in range(2):
        assert "nas.lan has no address yet" in expose(folder, f"8002 --to nas.lan:80 {HIDDEN}")
        assert (clients(folder)["8002/tcp"], problems(folder)) == (set(), ["8002/tcp"])
    gateways.address = "192.168.1.21"
    assert run(folder, f"8002 --to nas.lan:80 {HIDDEN}") == [{A}, ALL]


@pytest.mark.parametrize(("choice", "admitted"), [("inherit", {A}), ("any", ALL)])
@pytest.mark.parametrize("restriction", ["--allow-file a.txt", f"--deny-file b.txt --deny {C}"])
def test_an_existing_pair_keeps_its_clients_until_it_is_settled(folder, restriction, choice, admitted):
    independently(folder, f"8001 {WEB} {restriction}", f"8002 {WEB}")
    Path("a.txt").write_text(f"{A}\n192.0.2.1\n")
    Path("b.txt").write_text(f"{B}\n192.0.2.1\n")
    for command in (f"8001 {restriction}", "8002 --label web", "8002 --deny-file none --deny none", f"8003 {WEB}"):
        expose(folder, command)
        assert (clients(folder)["8001/tcp"], clients(folder)["8002/tcp"]) == ({A}, ALL), command
        assert problems(folder) == ["8002/tcp"]
    assert run(folder, f"8002 --allow {choice}") == [{A}, admitted, {A}]


def test_edits_by_hand_are_judged_too(folder):
    run(folder, f"8001 {WEB} --allow {A},{B}", f"8002 {WEB} {HIDDEN}")
    original, copy = (folder / f"expose-tcp-{port}.yaml" for port in (8001, 8002))
    original.write_text(original.read_text().replace(B, C))
    assert problems(folder) == ["8002/tcp"]
    copy.write_text(re.sub(r"(?s)  annotations:.*?\n(?=spec)", "", copy.read_text()).replace(f"{B}/32", "0.0.0.0/0"))
    assert run(folder, f"8001 --allow {A} --deny {B}") == [{A}, ALL]


def test_a_manifest_that_only_its_author_can_edit_stops_no_ban(folder):
    run(folder, f"8001 {WEB}", f"8002 {WEB} {HIDDEN}")
    (folder / "expose-tcp-8002.yaml").rename(elsewhere := folder.parent / "own.yaml")
    (folder / "expose-tcp-8002.yaml").symlink_to(elsewhere)
    expose(folder, f"8001 --deny {A} --allow {A},{B}")
    assert (list(clients(folder).values()), problems(folder)) == ([{B}, ALL], ["8002/tcp"])


def test_a_port_that_is_open_beside_a_copy_still_takes_a_new_list_of_its_service(folder):
    on_server = f"8001/tcp --address {SERVER}"
    for command in (f"8001 {WEB}", f"{on_server} --to gateway --allow-file a.txt", "8001 --to gateway:81 --ipv6"):
        expose(folder, command)
    expose(folder, f"remove expose-{SERVER.replace('.', '-')}-tcp-8001")
    expose(folder, f"8002 {WEB} --allow {B}")
    assert clients(folder)["8001/tcp"] == {B}
