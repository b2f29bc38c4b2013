"""`doctor` judges the wireguard-go that is running, which after an upgrade is not the installed one."""

from types import SimpleNamespace

import pytest

from dataplane.host import programs
from orchestrator.config.sections import WireGuard
from orchestrator.doctor import host
from orchestrator.doctor.finding import Severity

SLOW, FAST = "0x1001\n", "0x5001\n"


@pytest.fixture
def finding(tmp_path, monkeypatch):
    monkeypatch.setattr(host, "INTERFACES", tmp_path)
    monkeypatch.setattr(programs, "BUNDLED", tmp_path)
    monkeypatch.setattr(programs, "FOLDERS", ())

    def check(tunnels, bundled=True, module=False):
        monkeypatch.setattr(host, "kernel_has_wireguard", lambda: module)
        if bundled:
            (tmp_path / "wireguard-go").touch(0o755)
        for name, flags in tunnels.items():
            (tmp_path / name).mkdir()
            (tmp_path / name / "tun_flags").write_text(flags)
        return list(host.check_programs(SimpleNamespace(wireguard=WireGuard())))[1]

    return check


@pytest.mark.parametrize(
    ("bundled", "module", "remedy"), [(True, False, "reboot"), (False, True, "reboot"), (False, False, "install")]
)
def test_a_slow_tunnel_is_named_with_its_remedy(finding, bundled, module, remedy):
    found = finding({"bgplb-g0": SLOW, "bgplb-g1": FAST}, bundled, module)
    assert found.word is Severity.WARN and found.cure.startswith(remedy)
    assert "bgplb-g0" in repr(found) and "bgplb-g1" not in repr(found)


def test_fast_tunnels_pass_beside_another_programs_device(finding):
    assert finding({"bgplb-g0": FAST, "tun0": SLOW}).word is Severity.OK
