"""An option of `bgplb expose` lifts only the restriction that it names."""

import pytest

from fsm.access import ranges_of
from orchestrator.expose import client_options
from orchestrator.manifests.forwarding import PortMappingSpec

PORT = {
    "protocol": "TCP",
    "port": 443,
    "to": "10.79.0.1",
    "sources": ["198.51.100.0/24"],
    "allowLists": ["friends"],
    "deny": ["198.51.100.6/31"],
    "denyLists": ["foes"],
    "limit": {"connections": 9, "rate": "5/s"},
}
OPTIONS = "allow", "allow_files", "deny", "undeny", "deny_files", "limits"


def applied(port=PORT, lists=None, **options):
    parsed = client_options.parse(*map(options.get, OPTIONS))
    lists = {"foes": ranges_of(["203.0.113.0/24"]), **(lists or {})}
    return parsed.applied(PortMappingSpec.model_validate(port), lists).as_written()


@pytest.mark.parametrize(
    ("options", "changes"),
    [
        ({}, {}),
        ({"allow": ["any"]}, {"sources": None, "allowLists": None}),
        ({"allow": ["192.0.2.0/24"]}, {"sources": ["192.0.2.0/24"], "allowLists": None}),
        ({"allow": ["192.0.2.0/24", "2001:db8::/32"]}, {"sources": ["192.0.2.0/24"], "allowLists": None}),
        ({"deny": ["192.0.2.1"]}, {"deny": ["192.0.2.1/32", "198.51.100.6/31"]}),
        ({"deny": ["none"]}, {"deny": None}),
        ({"deny": ["none", "192.0.2.1"]}, {"deny": ["192.0.2.1/32"]}),
        ({"undeny": ["198.51.100.7"]}, {"deny": ["198.51.100.6/32"]}),
        ({"undeny": ["0.0.0.0", "2001:db8::7"]}, {}),
        ({"deny_files": ["none"]}, {"denyLists": None}),
        ({"limits": ["20/min"]}, {"limit": {"connections": 9, "rate": "20/m"}}),
        ({"limits": ["none"]}, {"limit": None}),
        ({"limits": ["none", "3"]}, {"limit": {"connections": 3}}),
    ],
    ids=str,
)
def test_an_option_changes_only_its_own_restriction(options, changes):
    assert applied(**options) == {name: value for name, value in (PORT | changes).items() if value}


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"allow": [""]}, "--allow: value '': must have an address"),
        ({"allow": ["0.0.0.0"]}, "--allow: .* no client's address"),
        ({"allow": ["2001:db8::/32"]}, "--allow: has no IPv4 range"),
        ({"allow": ["192.0.2.1,any"]}, "must stand alone"),
        ({"allow": ["any"], "allow_files": ["file"]}, "must stand alone"),
        ({"allow_files": ["none"]}, "must be a file"),
        ({"deny": ["example.net"]}, "--deny: 'example.net'"),
    ],
    ids=range(7),
)
def test_a_mistake_does_not_open_the_port_to_everyone(options, reason):
    with pytest.raises(ValueError, match=reason):
        applied(**options)


def test_a_file_replaces_only_the_lists_of_its_kind_and_needs_the_ports_ip_version(tmp_path):
    (file := tmp_path / "new.txt").write_text("2001:db8:b::/48\n")
    bare = {"protocol": "TCP", "port": 443, "to": "fd00::1"}
    port = bare | {"sources": ["2001:db8:a::/48"]}
    denying = applied(port, deny=["2001:db8:a::/64"], deny_files=[str(file)])
    (name,) = denying["denyLists"]
    assert denying == port | {"deny": ["2001:db8:a::/64"], "denyLists": [name]}
    assert applied(port, allow_files=[str(file)]) == bare | {"allowLists": [name]}
    with pytest.raises(ValueError, match="--allow-file: has no IPv4 range"):
        applied(allow_files=[str(file)])


@pytest.mark.parametrize("option", ["allow", "deny"])
def test_a_list_that_is_too_long_for_a_rule_is_refused_rather_than_cut(monkeypatch, option):
    monkeypatch.setattr(client_options, "MAX_ALLOWED", 2)
    typed = ["192.0.2.9/32", "192.0.2.1/32"]
    assert applied(allow=typed)["sources"] == typed
    with pytest.raises(ValueError, match=f"^--{option}: the port would have"):
        applied(**{option: [*typed, "192.0.2.5"]})


@pytest.mark.parametrize("kind", ["allow", "deny"])
def test_a_cut_or_missing_download_replaces_no_list(tmp_path, kind):
    file, options = tmp_path / "zone.txt", {f"{kind}_files": [str(tmp_path / "zone.txt")]}
    ranges = ranges_of(f"192.0.2.{2 * n}/32" for n in range(101))
    name = f"zone-{ranges.digest[:12]}"
    port, lists = PORT | {f"{kind}Lists": [name]}, {name: ranges}
    with pytest.raises(ValueError, match=f"^--{kind}-file: .* cannot be read"):
        applied(port, lists, **options)
    file.write_text("192.0.2.0\n")
    with pytest.raises(ValueError, match="as after a failed download"):
        applied(port, lists, **options)
