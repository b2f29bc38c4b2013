"""`gateway remove` ends access at the TLS layer, with real etcd members that run on the generated settings."""

import asyncio
import json
import os
import pwd
import shutil
from collections.abc import Iterator
from contextlib import aclosing, closing
from pathlib import Path

import pytest

from orchestrator.cli.setup_steps import reporting
from orchestrator.client.environment import Environment
from orchestrator.process.clock import BootClock
from orchestrator.site import install, preflight, systemd
from orchestrator.site.setup.bundle import install_and_start, read_bundle
from orchestrator.store.connect import open_store
from orchestrator.store.etcd.ports import server_version, tls_context
from orchestrator.store.etcd_faults import tls_fault
from orchestrator.store.port import Refused
from tests.contract.site.members import KEYS, LoopbackSite, assert_gateway_is_confined
from tests.support.etcd.cluster import need_etcd
from tests.support.etcd.joinable_site import invoke
from tests.support.pinned import bundled_etcd, pinned

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


class RevokingSite(LoopbackSite):
    """Runs the product's installation and removal, and starts etcd in the place of systemd."""

    program: str | Path = ""
    here = 1
    """The host on which commands run."""

    async def systemctl(self, *arguments: str) -> str:
        if arguments[0] == "show":
            return f"{self.folder}/orch-{self.here}/etcd.env"
        if arguments[0] == "restart" and arguments[-1] == "etcd":
            self.stop(self.here)
            self.start(self.here, self.program)
        return ""

    def site_join(self, number: int, bundle: Path | None = None) -> None:
        self.here, etc = number, self.folder / f"orch-{number}"
        etc.mkdir(exist_ok=True)
        file = bundle or self.folder / f"machines/orch-{number}.yaml"
        asyncio.run(install_and_start(reporting(Environment(etc=etc)), read_bundle(file)))

    def set_up(self, members: int) -> None:
        self.describe(members)
        self.apply()
        for number in range(1, members + 1):
            self.site_join(number)
        self.wait_serving(*self.processes)

    def remove(self, gateway: str) -> str:
        self.here = 1
        code, output = invoke(self.folder / "orch-1", f"gateway remove {gateway} --force --site {self.file}")
        assert code == 0, output
        return output

    def accepted(self, gateway: str) -> list[bool]:
        """Return for each member whether the certificate that was installed on `gateway` passes TLS."""
        etc, user = self.folder / gateway, f"bgplb-node-{gateway}"
        context = tls_context(etc / "ca.pem", etc / f"{user}.pem", etc / f"{user}.key")
        return [server_version(self.url(number), context) is not None for number in sorted(self.processes)]

    def doctor(self, part: str) -> tuple[str, str]:
        etc = self.folder / "doctor"
        etc.mkdir(exist_ok=True)
        (etc / "cli.yaml").write_text(json.dumps({"etcd": self.gateway().model_dump(mode="json")}))
        (etc / "etcd.env").write_text((self.folder / "orch-1/etcd.env").read_text())
        (found,) = (each for each in json.loads(invoke(etc, "doctor -o json")[1])["findings"] if each["part"] == part)
        return found["word"], found["text"]


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RevokingSite]:
    async def no(*_: object) -> bool:
        return False

    need_etcd()
    with closing(RevokingSite(tmp_path)) as made:
        monkeypatch.setattr(systemd, "systemctl", made.systemctl)
        monkeypatch.setattr(systemd, "is_running", lambda: True)
        monkeypatch.setattr(systemd, "separate_orchestrator", no)
        monkeypatch.setattr(preflight, "runs_other_etcd", no)
        monkeypatch.setattr(install, "_user", lambda name: pwd.getpwuid(os.getuid())[2:4])
        yield made


@pytest.mark.parametrize("newer", [False, pytest.param(True, marks=[pytest.mark.chaos, pytest.mark.root])])
def test_removed_gateway_is_refused_with_a_certificate_from_before_its_renewal(site: RevokingSite, newer: bool) -> None:
    site.program = pinned("etcd") if newer else ""
    site.set_up(1)
    installed = (site.install("gw-b") / "bgplb-node-gw-b.pem").read_text()
    assert invoke(site.folder, f"pki renew --folder {site.folder}/pki --within 900")[0] == 0
    assert (site.folder / "pki/bgplb-node-gw-b.pem").read_text() != installed
    assert site.accepted("gw-b") == [True]
    before = site.processes[1]
    output = site.remove("gw-b")
    assert "its access revoked" in output
    assert ("lacks security fixes" in output) != newer
    assert before.poll() is not None, "its connections end with the process"
    assert (site.accepted("gw-a"), site.accepted("gw-b")) == ([True], [False])
    assert site.doctor("etcd version")[0] == ("ok" if newer else "warn")
    files = {field: site.folder / f"gw-b/bgplb-node-gw-b.{kind}" for field, kind in (("cert", "pem"), ("key", "key"))}
    assert "this host was removed" in asyncio.run(tls_fault(site.gateway().model_copy(update=files), 0))
    assert asyncio.run(tls_fault(site.gateway(), 0)) == ""


def test_an_operator_who_leaves_the_site_file_loses_access_and_the_name_stays_taken(site: RevokingSite) -> None:
    def appoint(name: str) -> None:
        site.describe(1)
        site.file.write_text(f"{site.file.read_text()}operators: [{{name: {name}, machine: orch-1}}]\n")

    async def read_as(name: str, folder: Path) -> None:
        files = {"cert": folder / f"bgplb-operator-{name}.pem", "key": folder / f"bgplb-operator-{name}.key"}
        async with aclosing(open_store(site.gateway().model_copy(update=files), BootClock())) as store:
            await store.get(KEYS.meta)

    site.set_up(1)
    appoint("bob")
    site.apply()
    copies = shutil.copytree(site.folder / "pki", site.folder / "copies")
    asyncio.run(read_as("bob", copies))
    appoint("alice")
    assert "bgplb-operator-bob is no longer in" in site.apply()
    asyncio.run(read_as("alice", site.folder / "pki"))
    with pytest.raises(Refused):
        asyncio.run(read_as("bob", copies))
    assert "bob" not in site.apply()
    appoint("bob")
    code, output = invoke(site.folder, f"site apply {site.file}")
    assert code == 3 and "operators[0].name" in output


@pytest.mark.chaos
def test_removal_names_the_members_that_accept_the_gateway_until_they_get_the_list(site: RevokingSite) -> None:
    site.set_up(3)
    site.install("gw-b")
    (stale := site.folder / "stale.yaml").touch(0o600)
    stale.write_text((site.folder / "machines/orch-2.yaml").read_text())
    output = site.remove("gw-b")
    assert f"etcd at {site.url(2)}, {site.url(3)} still accepts" in output
    assert "access revoked" not in output
    assert site.accepted("gw-b") == [False, True, True]
    site.apply()
    for number, bundle in ((2, None), (3, None), (2, stale)):
        site.site_join(number, bundle)
        site.wait_serving(1, 2, 3)
    assert (site.accepted("gw-a"), site.accepted("gw-b")) == ([True] * 3, [False] * 3)


@pytest.mark.chaos
def test_removal_without_the_ca_key_says_so_and_the_next_site_apply_completes_it(site: RevokingSite) -> None:
    site.set_up(1)
    site.install("gw-b")
    key = (site.folder / "pki/ca.key").rename(site.folder / "offline")
    assert "NOT fully ended" in site.remove("gw-b")
    key.rename(site.folder / "pki/ca.key")
    site.apply()
    site.site_join(1)
    site.wait_serving(1)
    assert site.accepted("gw-b") == [False]


@pytest.mark.chaos
def test_a_random_serial_number_is_revoked_after_a_renewal_and_earlier_ones_are_named(site: RevokingSite) -> None:
    with pytest.MonkeyPatch.context() as patch:  # as 0.3.0 issued them
        patch.setattr("orchestrator.pki.authority.serial_of", lambda user: None)
        site.set_up(1)
    site.install("gw-b")
    assert invoke(site.folder, f"pki renew --folder {site.folder}/pki --within 900")[0] == 0
    output = site.remove("gw-b")
    assert "serial numbers were not recorded" in output
    assert "access revoked" not in output
    assert site.accepted("gw-b") == [False]


@pytest.mark.chaos
def test_a_lost_list_stops_all_clients_until_site_join_restores_it(site: RevokingSite) -> None:
    site.set_up(1)
    assert site.doctor("etcd revocation")[0] == "ok"
    (site.folder / "orch-1/etcd.crl").unlink()
    assert (site.accepted("gw-a"), site.doctor("etcd revocation")[0]) == ([False], "FAIL")
    site.site_join(1)
    site.wait_serving(1)


@pytest.mark.chaos
@pytest.mark.root
def test_fixed_etcd_takes_over_the_data_users_and_revocations_of_debians(site: RevokingSite) -> None:
    async def root(value: bytes | None) -> bytes | None:
        pki = site.folder / "pki"
        login = site.gateway().model_copy(update={"cert": pki / "root.pem", "key": pki / "root.key"})
        store = open_store(login, BootClock())
        try:
            if value is not None:
                await store.put(KEYS.epoch_counter, value)
            return found.value if (found := await store.get(KEYS.epoch_counter)) else None
        finally:
            await store.close()

    fixed = bundled_etcd()
    site.set_up(1)
    site.install("gw-b")
    site.remove("gw-b")
    asyncio.run(root(b"41"))
    assert "CVE-2026-33343" in site.doctor("etcd version")[1]
    site.stop(1)
    site.start(1, fixed)
    assert_gateway_is_confined(site, 1)
    assert asyncio.run(root(None)) == b"41"
    assert site.doctor("etcd version") == ("ok", "etcd 3.5.37 has the security fixes that bgplb knows of")
    assert site.accepted("gw-b") == [False]
