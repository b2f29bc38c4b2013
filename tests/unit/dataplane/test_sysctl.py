"""The original sysctl values are saved before a change, and restored later."""

from pathlib import Path

import pytest

from dataplane.errors import KernelRefused
from dataplane.host import sysctl
from dataplane.host.sysctl import IPV6_FORWARDING, Sysctls, SysctlStore, SysctlStoreError

FORWARD = "net.ipv4.ip_forward"


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder in the place of /proc/sys."""
    root = tmp_path / "sys"
    (root / "net/ipv4/conf/eth0.1").mkdir(parents=True)
    (root / "net/ipv4/ip_forward").write_text("0\n")
    (root / "net/ipv4/tcp_rmem").write_text("4096\t131072\t6291456\n")
    (root / "net/ipv4/conf/eth0.1/rp_filter").write_text("2\n")
    monkeypatch.setattr(sysctl, "_PROC_SYS", root)
    return root


@pytest.fixture
def store(tmp_path: Path) -> SysctlStore:
    return SysctlStore(tmp_path / "sysctls.json")


def test_sysctl_read_normalises_whitespace_and_omits_missing_names(tree: Path) -> None:
    found = Sysctls().read([FORWARD, "net.ipv4.tcp_rmem", "net.ipv4.conf.eth0/1.rp_filter", "net.none"])
    assert found == {FORWARD: "0", "net.ipv4.tcp_rmem": "4096 131072 6291456", "net.ipv4.conf.eth0/1.rp_filter": "2"}


def test_sysctl_restore_returns_the_original_value(tree: Path, store: SysctlStore) -> None:
    sysctls = Sysctls(store=store)
    assert sysctls.write(FORWARD, "1")
    assert sysctls.write(FORWARD, "2")
    assert not sysctls.write(FORWARD, "2")
    restarted = Sysctls(store=store)
    assert restarted.restore() == {FORWARD: "0"}
    assert Sysctls().read([FORWARD]) == {FORWARD: "0"}
    assert restarted.restore() == {}


def test_original_sysctl_value_is_saved_before_the_change(tree: Path, store: SysctlStore) -> None:
    (tree / "net/ipv4/ip_forward").unlink()
    (tree / "net/ipv4/ip_forward").symlink_to("/proc/self/statm")  # readable, but not to be written
    with pytest.raises(KernelRefused, match=FORWARD):
        Sysctls(store=store).write(FORWARD, "1")
    assert FORWARD in store.values()


def test_sysctl_restore_drops_parameters_of_removed_interfaces(tree: Path, store: SysctlStore) -> None:
    sysctls = Sysctls(store=store)
    sysctls.write("net.ipv4.conf.eth0/1.rp_filter", "0")
    (tree / "net/ipv4/conf/eth0.1/rp_filter").unlink()
    assert sysctls.restore() == {}
    assert store.values() == {}


@pytest.fixture
def ipv6(tree: Path) -> Path:
    """Interfaces that listen to router advertisements, one that does not, and one that does in any case."""
    conf = tree / "net/ipv6/conf"
    for device, value in {"all": "1", "default": "1", "eth0": "1", "eth0.1": "1", "quiet": "0", "always": "2"}.items():
        (conf / device).mkdir(parents=True)
        (conf / device / "accept_ra").write_text(f"{value}\n")
    (conf / "all/forwarding").write_text("0\n")
    return conf


def listening(conf: Path) -> dict[str, str]:
    return {path.parent.name: path.read_text().strip() for path in conf.glob("*/accept_ra")}


def test_enabling_ipv6_forwarding_keeps_router_advertisements_accepted(ipv6: Path, store: SysctlStore) -> None:
    before = listening(ipv6)
    sysctls = Sysctls(store=store)
    assert sysctls.write(IPV6_FORWARDING, "1")
    assert listening(ipv6) == {**before, "eth0": "2", "eth0.1": "2"}
    Sysctls(store=store).restore()
    assert listening(ipv6) == before
    assert Sysctls().read([IPV6_FORWARDING]) == {IPV6_FORWARDING: "0"}


def test_original_accept_ra_values_are_saved_before_ipv6_forwarding_is_enabled(
    ipv6: Path, store: SysctlStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = listening(ipv6)
    sysctls = Sysctls(store=store)
    sysctls.save_originals({IPV6_FORWARDING: "1"})
    with monkeypatch.context() as patch:
        patch.setattr(store, "_save", lambda _values: pytest.fail("a machine's move waits for the disk"))
        assert sysctls.write(IPV6_FORWARDING, "1")
    sysctls.restore()
    assert listening(ipv6) == before


def test_accept_ra_is_set_before_ipv6_forwarding(ipv6: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In the opposite order, the kernel would drop the default route that it learned."""
    written: list[str] = []
    monkeypatch.setattr(Sysctls, "_write", lambda _self, name, _value: written.append(name))
    Sysctls().write(IPV6_FORWARDING, "1")
    assert written == ["net.ipv6.conf.eth0.accept_ra", "net.ipv6.conf.eth0/1.accept_ra", IPV6_FORWARDING]


def test_accept_ra_is_untouched_if_ipv6_forwarding_is_already_on(ipv6: Path, store: SysctlStore) -> None:
    (ipv6 / "all/forwarding").write_text("1\n")
    before = listening(ipv6)
    assert not Sysctls(store=store).write(IPV6_FORWARDING, "1")
    assert (listening(ipv6), store.values()) == (before, {})


def test_original_sysctl_values_are_saved_ahead_in_one_write(
    tree: Path, store: SysctlStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved: list[object] = []
    real = store._save

    def save(values: dict[str, str]) -> None:
        saved.append(values)
        real(values)

    monkeypatch.setattr(store, "_save", save)
    sysctls = Sysctls(store=store)
    wanted = {FORWARD: "1", "net.ipv4.nowhere": "1"}
    sysctls.save_originals(wanted)
    assert saved == [{FORWARD: "0"}]
    assert sysctls.write(FORWARD, "1")
    assert len(saved) == 1, "and nothing waits for the disk when it is changed"
    sysctls.save_originals(wanted)
    assert sysctls.restore() == {FORWARD: "0"}


def test_corrupt_sysctl_store_is_reported_and_blocks_changes(tree: Path, store: SysctlStore, tmp_path: Path) -> None:
    (tmp_path / "sysctls.json").write_text("{")
    with pytest.raises(SysctlStoreError, match=r"sysctls\.json"):
        Sysctls(store=store).write(FORWARD, "1")
    assert Sysctls().read([FORWARD]) == {FORWARD: "0"}


@pytest.mark.parametrize("name", ["", "net..ipv4", "net.ipv4./../x", "net.//."])
def test_sysctl_name_with_path_traversal_is_rejected(name: str) -> None:
    with pytest.raises(ValueError, match="not the name of a sysctl"):
        sysctl.path_of(name)


@pytest.mark.parametrize(
    ("files", "versions"),
    [
        ({"etc/sysctl.conf": "#net.ipv4.ip_forward=1"}, set()),
        ({"etc/sysctl.d/vpn.conf": " net.ipv4.ip_forward = 1\r\n"}, {4}),
        ({"etc/ufw/sysctl.conf": "net/ipv6/conf/all/forwarding=1"}, {6}),
        ({"usr/lib/sysctl.d/a.conf": "net.ipv4.ip_forward=1", "etc/sysctl.d/a.conf": ""}, set()),
        (
            {"etc/sysctl.d/a.conf": "net.ipv4.ip_forward=0", "run/sysctl.d/b.conf": "net.ipv4.conf.all.forwarding=1"},
            {4},
        ),
        ({"etc/sysctl.d/a.conf": "net.ipv4.ip_forward=1", "etc/sysctl.d/b.conf": "net.ipv4.ip_forward=0"}, set()),
    ],
)
def test_forwarding_that_the_host_configures_is_not_restored(tmp_path, tree, store, files, versions):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert sysctl.forwarding_at_boot(tmp_path) == versions
    (sysctls := Sysctls(store=store)).write(FORWARD, "1")
    sysctls.keep_forwarding(versions)
    sysctls.restore()
    assert sysctls.read([FORWARD]) == {FORWARD: "1" if 4 in versions else "0"}


def test_restore_skips_the_sysctl_that_the_kernel_cannot_turn_off(tmp_path: Path, monkeypatch) -> None:
    """Writing it fails with EBUSY, which would end the cleanup of every host with egress."""
    store = SysctlStore(tmp_path / "sysctls.json")
    store.remember({"net.netfilter.nf_hooks_lwtunnel": "0", "net.vrf.strict_mode": "0"})
    (tmp_path / "vrf").mkdir()
    sysctls = Sysctls(store=store, net_dir=tmp_path)
    monkeypatch.setattr(sysctls, "read", lambda names: dict.fromkeys(names, "1"))
    assert (sysctls.restore(), store.values()) == ({"net.vrf.strict_mode": "0"}, {})
