"""Advice, CAs and firewalld's zones on the distributions that bgplb supports."""

import platform

import pytest

from dataplane.errors import ProgramMissing
from dataplane.firewall.advice import one_line
from dataplane.firewall.host_rules import Rule, missing_rules
from dataplane.firewall.openings import Opening
from dataplane.host import distribution, tls

ZONES = {
    "drop": ("ip saddr @bans ", "drop"),
    "banned": ("ip saddr 192.0.2.0/24 ", "drop"),
    "home": ("ip saddr 198.51.100.7 ", "reject"),
    "internal": ("ip saddr 10.0.0.0/8 ", "reject"),
    "docker": ('iifname "docker0" ', "accept"),
    "external": ('iifname "eth0" ', "reject"),
    "public": ("", "reject"),
}


def ruleset(major):
    dispatch = "ZONES" if major == 1 else "POLICIES"
    chains = {
        "INPUT": ["type filter hook input priority 10; policy accept;", f"jump filter_INPUT_{dispatch}", "reject"]
    }
    rules = chains[f"INPUT_{dispatch}"] = []
    for zone, (match, target) in ZONES.items():
        chains[f"IN_{zone}"] = ["tcp dport 22 accept"] * (target == "reject") + [target] * (major == 1)
        rules += [f"{match}goto filter_IN_{zone}"] if major == 1 else [f"{match}jump filter_IN_{zone}", match + target]
    texts = ("\n\t\t".join([f"\tchain filter_{name} {{", *lines]) + "\n\t}" for name, lines in chains.items())
    return "\n".join(["table inet firewalld {", *texts, "}"])


@pytest.mark.parametrize("major", [1, 2])
@pytest.mark.parametrize(
    ("device", "lan", "zones"),
    [("eth0", "", "home external"), ("eth1", "", "home public"), ("eth0", "10.1.0.0/24", "internal")],
)
def test_a_port_is_opened_in_the_zones_of_its_senders_without_a_reload(major, device, lan, zones):
    rules = missing_rules(ruleset(major), [Opening("tcp", 7443, lan=lan, arrives_on=(device,))])
    expected = [(*mode, f"--zone={zone}") for zone in zones.split() for mode in (["--permanent"], [])]
    assert [rule.add[:-1] for rule in rules] == expected


@pytest.mark.parametrize(
    ("release", "advice"),
    [
        ({"ID": "raspbian", "ID_LIKE": "debian"}, "apt-get install iproute2"),
        ({"ID": "rocky", "ID_LIKE": "rhel centos fedora"}, "dnf install iproute"),
        ({"ID": "arch"}, "install the package iproute2"),
    ],
)
def test_advice_names_the_hosts_package_manager(monkeypatch, release, advice):
    monkeypatch.setattr(platform, "freedesktop_os_release", lambda: release)
    assert str(ProgramMissing("ip", "iproute2", ())).endswith(advice)


def test_advice_names_the_bundled_nft_only_if_the_host_has_none(monkeypatch, tmp_path):
    (tmp_path / "nft").touch(0o755)
    monkeypatch.setattr(distribution, "BUNDLED", tmp_path)
    for path, name in ((tmp_path, "nft"), (tmp_path / "empty", tmp_path / "nft")):
        monkeypatch.setattr(distribution, "_PATH", str(path))
        assert one_line([Rule("nft", ("list ruleset",))]) == f"{name} 'list ruleset'"


def test_another_distributions_cas_precede_certifis(monkeypatch, tmp_path):
    (bundle := tmp_path / "tls-ca-bundle.pem").touch()
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "missing"))
    monkeypatch.setattr(tls, "_OTHER_BUNDLES", (bundle,))
    assert tls.ca_bundle(tmp_path / "missing") == str(bundle)
