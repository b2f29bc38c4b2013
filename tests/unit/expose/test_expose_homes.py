"""`expose --via` and `--lan`, and `gateway backup`. Packets are tested in tests/e2e."""

from dataclasses import replace

import pytest
from typer.testing import CliRunner

from fsm.records.lans import Lan
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.manifests.folder import read_folder
from orchestrator.store.port import Put
from orchestrator.store.schema.records import encode
from tests.support.cli.exposing import HOST, files, folder, pools
from tests.support.cli.fakes import KEYS, InstantClock
from tests.support.cli.manifest_forms import FORMS
from tests.support.etcd.fake import FakeEtcd
from tests.support.host_step import HIDDEN, printed_steps

__all__ = ["folder"]

SAME, DISTINCT = "192.168.1.0/24", "192.168.2.0/24"


def run(folder, words, code=0, second=None):
    """`second` is the network of a second house, in which gw-b then is."""
    etcd, (group,) = FakeEtcd(InstantClock()), read_folder(folder).edge_gateways
    lans = (Lan("gw-a", ("gw-a",), (SAME,)), Lan("gw-b", ("gw-b",), (second,))) if second else ()
    etcd.commit([Put(KEYS.spec("EdgeGateway", group.name), encode(replace(group, lans=lans)))])
    env = Environment(open_store=lambda *_: etcd.client(), etc=folder.parent, run=folder.parent)
    wait = ["--wait=0"] * (" --" in words and words.startswith("expose") and " routes " not in words)
    result = CliRunner().invoke(app, [*words.split(), *wait], obj=env, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def places(folder):
    return [each.gateways or each.lan for each in pools(folder).values()]


def test_an_order_lasts_until_another_replaces_it(folder):
    run(folder, f"expose 80 --to {HOST}")
    plain = files(folder)
    for words, place in (
        ("--via gw-b,gw-a", ("gw-b", "gw-a")),
        ("--label web", ("gw-b", "gw-a")),
        ("--lan gw-a", "gw-a"),
    ):
        run(folder, f"expose 80 {words}")
        assert places(folder) == [place]
    run(folder, "expose 80 --via any --label=")
    assert files(folder) == plain


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--via gw-a,gw-x", "--via: value 'gw-x': must be gateways that have joined"),
        ("--via gw-a,", "--via: value '': must be"),
        ("--via gw-a,gw-a", "has gw-a twice"),
        ("--via gw-a --lan gw-a", "either --via or --lan"),
        ("--lan 192.168.1.0/24", "must be a gateway or a LAN; there are: gw-a, gw-b"),
        ("", "add --lan gw-a (for gw-a) or --lan gw-b (for gw-b), or name the gateways with --via"),
        ("--share-pool", "unclear on which 192.168.1.20 is"),
    ],
)
def test_bad_or_missing_choices_are_refused_with_nothing_saved(folder, words, message):
    before = files(folder)
    assert message in run(folder, f"expose 80 --to {HOST} {words}", 3, SAME)
    assert files(folder) == before


def test_the_lan_is_written_down_where_the_ranges_tell_it_and_never_changes_unasked(folder):
    for words in (f"80 --to {HOST}", "81 --to 192.168.2.20", "82 --to gateway", "80 --to 192.168.1.21"):
        run(folder, f"expose {words}", second=DISTINCT)
    assert places(folder) == ["gw-a", "gw-b", ""]
    for words in ("80 --to 192.168.2.20", "83 --to nas.lan", "83 --to 172.16.0.5"):
        assert "unclear" in run(folder, f"expose {words}", 3, DISTINCT)


def test_a_hosts_script_has_only_the_routes_of_its_own_house(folder):
    """The outbound route of the first house's host would cut the second one off from the internet."""
    first, second = "192.168.1.240", "192.168.1.241"
    run(folder, "expose range 192.168.1.240-245")
    run(folder, f"expose outbound {HOST} --lan gw-a", second=SAME)
    printed = run(folder, f"expose 80 --to {HOST} --keep-client-address --lan gw-b", second=SAME)
    assert f"On {HOST} on the LAN of gw-b, run" in printed and "LAN of gw-a" not in printed
    scripts = [run(folder, f"expose routes {HOST} --lan {x}", second=SAME) for x in ("gw-b", "gw-a")]
    assert [(first in each, second in each) for each in scripts] == [(False, True), (True, False)]
    assert "add --lan gw-a (for gw-a) or" in run(folder, f"expose routes {HOST}", 3, SAME)
    assert first in run(folder, f"expose routes {HOST}", second=DISTINCT)
    moved = run(folder, "expose 80 --via gw-a,gw-b", second=SAME)
    assert printed_steps(moved) and f"On {HOST} on the LAN of gw-a, run" in moved


def test_the_same_port_of_the_same_address_may_see_its_clients_once_in_each_house(folder):
    run(folder, "expose range 192.168.1.240-245")
    words = f"--to {HOST}:443 --keep-client-address"
    for port, lan in ((80, "gw-a"), (81, "gw-b")):
        run(folder, f"expose {port} {words} --lan {lan}", second=SAME)
    run(folder, "expose 81 --label cabin", second=SAME)
    assert "joins the pool expose-tcp-81" in run(folder, f"expose 82 {words} --lan gw-b", second=SAME)
    for change in ("81 --lan gw-a", "81 --via gw-b,gw-a"):
        assert "cannot reply through both" in run(folder, f"expose {change}", 6, SAME)


def test_each_house_has_its_own_shared_and_outbound_pools(folder):
    run(folder, "expose range 192.168.1.240-245")
    for port, lan in ((80, "gw-a"), (81, "gw-b"), (82, "gw-a")):
        run(folder, f"expose {port} --to {HOST} --share-pool --lan {lan}", second=SAME)
        run(folder, f"expose outbound 192.168.1.{port} --lan {lan}", second=SAME)
    sizes = sorted((each.lan, len(each.forwards), len(each.outbound_sources)) for each in pools(folder).values())
    assert sizes == [("gw-a", 0, 2), ("gw-a", 2, 0), ("gw-b", 0, 1), ("gw-b", 1, 0)]
    assert "unclear" in run(folder, "expose outbound 192.168.1.83 --dry-run", 3, SAME)


def test_while_the_lans_are_unknown_a_new_port_or_source_does_not_take_a_pool_to_another_house(folder):
    run(folder, "expose range 192.168.1.240-245")
    for port, lan in ((80, "gw-a"), (81, "gw-b")):
        run(folder, f"expose {port} --to {HOST} --share-pool --lan {lan}")
        run(folder, f"expose outbound 192.168.1.{port} --lan {lan}")
    assert sorted(places(folder)) == ["gw-a", "gw-a", "gw-b", "gw-b"]


def test_a_session_address_comes_from_the_pools_own_lan(folder):
    run(folder, "expose range 192.168.1.240-241")
    run(folder, f"expose 80 --to 192.168.2.20 {HIDDEN}", second=DISTINCT)
    run(folder, "expose range 192.168.1.240-241 192.168.2.240-241")
    run(folder, f"expose 81 --to 192.168.2.20 {HIDDEN}", second=DISTINCT)
    assert [each.session_addresses for each in pools(folder).values()] == [(), ("192.168.2.240",)]


def test_a_host_behind_a_router_can_only_be_exposed_with_hidden_clients(folder):
    words = "expose 80 --to 172.16.0.5 --lan gw-a"
    (error,) = run(folder, words, 3, DISTINCT).splitlines()
    assert "172.16.0.5 is not on the gateways' link" in error and HIDDEN in error
    run(folder, f"{words} {HIDDEN}", second=DISTINCT)


@pytest.mark.parametrize("file", FORMS)
def test_the_backup_mark_is_removed_without_a_trace(folder, file):
    (folder / "site.yaml").unlink()
    (folder / file).write_bytes(FORMS[file].encode())
    before = files(folder)
    assert "there are: gw-a" in run(folder, "gateway backup gw-x", 3)
    for _ in range(2):
        assert "leaves them equal" in run(folder, "gateway backup gw-a")
        assert read_folder(folder).edge_gateways[0].backups == ("gw-a",)
    run(folder, "gateway backup gw-a --no-backup")
    assert files(folder) == before
