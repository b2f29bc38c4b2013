"""`bgplb expose` with a host name as the target."""

import pytest

from orchestrator.manifests.folder import read_folder
from tests.support.cli.exposing import expose, files, folder, run
from tests.support.host_step import HIDDEN

__all__ = ["folder"]


def targets(folder):
    return {pool.name: [each.target for each in pool.forwards] for pool in read_folder(folder).pools if pool.forwards}


def test_a_name_is_added_changed_and_removed(folder):
    before = files(folder)
    expose(folder, f"443/tcp --to NAS.lan:8443 {HIDDEN}")
    assert "unchanged" in expose(folder, "443/tcp --to nas.lan:8443")
    expose(folder, "443/tcp --deny 198.51.100.7 --label files")
    expose(folder, f"443/tcp --to nas.lan --ipv6 {HIDDEN}")
    expose(folder, "53/udp --to 192.168.1.53")
    assert targets(folder) == {
        "expose-tcp-443": ["nas.lan:8443"],
        "expose-ipv6-tcp-443": ["nas.lan:443"],
        "expose-udp-53": ["192.168.1.53:53"],
    }
    assert "goes to 192.168.1.20:443, no longer to nas.lan:8443" in expose(folder, "443/tcp --to 192.168.1.20")
    assert "goes to pi_hole:53, no longer to 192.168.1.53:53" in expose(folder, f"53/udp --to pi_hole {HIDDEN}")
    expose(folder, "remove 443/tcp,53/udp")
    assert files(folder) == before


def test_a_name_goes_with_session_addresses_shared_pools_and_outbound_hosts(folder):
    long = f"{'a' * 63}.{'b' * 63}.example."
    expose(folder, f"21/tcp --to nas.lan --share-pool {HIDDEN}")
    run(folder, "range 192.168.1.240-192.168.1.250")
    expose(folder, "outbound 192.168.1.20")
    expose(folder, f"5060/udp --to nas.lan --share-pool --keep-connections {HIDDEN}")
    expose(folder, f"80,443/tcp --to {long} --share-pool {HIDDEN}")
    assert targets(folder)["expose-host-nas-lan"] == ["nas.lan:21", "nas.lan:5060"]
    assert [f"{long}:80", f"{long}:443"] in targets(folder).values()
    assert all(pool.session_addresses for pool in read_folder(folder).pools if pool.forwards)
    expose(folder, "remove 21/tcp")


@pytest.mark.parametrize(
    "host",
    [
        *("192.168.1", "192.168.1.2o", "192.168.1.20-30", "3232235796", "0xc0a80114", "nas.0x1", "[nas.lan]"),
        *("nas..lan", ".", "nas-.lan", "_gateway", "Gateway", "*.lan", "nas.lan/24", "nas,spare", "büro.lan"),
        *("a.localhost", "a" * 64, "a." * 127 + "a"),
    ],
)
def test_what_is_no_name_is_refused(folder, host):
    assert "or a host name" in expose(folder, f"443/tcp --to {host}", 3)


def test_options_that_need_a_fixed_address_are_refused_with_the_reason(folder):
    run(folder, "range 192.168.1.240-192.168.1.250")
    expose(folder, "22/tcp --to 192.168.1.20 --keep-client-address")
    expose(folder, f"25/tcp --to nas.lan {HIDDEN}")
    before = files(folder)
    for words, fix in (
        ("443/tcp --to nas.lan --keep-client-address", HIDDEN),
        ("25/tcp --keep-client-address", HIDDEN),
        ("22/tcp --to nas.lan", HIDDEN),
        ("outbound nas.lan", "match the source"),
    ):
        output = expose(folder, words, 3)
        assert "fixed address" in output and fix in output
    assert "fixed address" in run(folder, "routes nas.lan", 3)
    assert "loopback" in expose(folder, "443/tcp --to LocalHost.", 3)
    assert files(folder) == before
    assert "192.168.1.20 no longer needs its step" in expose(folder, "22/tcp --to nas.lan --no-keep-client-address")


def test_a_backup_may_be_a_name(folder):
    expose(folder, f"443/tcp --to 192.168.1.20 --backup Spare.lan:8443 {HIDDEN}")
    run(folder, "range 192.168.1.240-192.168.1.250")
    expose(folder, f"80/tcp --to nas.lan --backup spare.lan {HIDDEN}")
    backups = {each.to_backup().target for pool in read_folder(folder).pools for each in pool.forwards}
    assert backups == {"spare.lan:8443", "spare.lan:80"}
    assert "fixed address" in expose(folder, "443/tcp --keep-client-address", 3)
