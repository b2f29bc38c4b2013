"""Each version of etcd knows all of a server's settings, and serves a takeover's copy."""

import asyncio
import re
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dataplane.host import programs
from orchestrator.client.errors import BgplbError
from orchestrator.config.etcd_service import HOST
from orchestrator.pki.folder import Folder
from orchestrator.site.description import ControlHost
from orchestrator.site.etcd import env_file, restore
from orchestrator.site.etcd.settings import member_environment
from tests.support.daemons.box import need
from tests.support.pinned import ETCD_TIERS, bundled_etcd, etcd_program
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(600)]

NEW_CLUSTER = {"ETCD_INITIAL_CLUSTER_TOKEN": "takeover"}


@pytest.fixture(params=[pytest.param(kind, marks=marks) for kind, marks in ETCD_TIERS.items()])
def member(request, monkeypatch):
    """A folder that etcd's user can read, with the data and the log of a member that has run; and its settings."""
    need("etcd")
    with TemporaryDirectory() as name:
        folder, now = Path(name), datetime.now(UTC)
        (pki := Folder(folder)).create_ca(now, 1)
        list(pki.complete({"etcd-a": ("127.0.0.1",)}, now, 1))
        for program, source in (("etcd", etcd_program(request.param)), ("bgplb-etcdutl", bundled_etcd())):
            subprocess.run(["install", Path("/usr/bin", source), folder / program], check=True)
        monkeypatch.setattr(programs, "FOLDERS", (name,))
        text = member_environment("a", [ControlHost(name="a", address="192.0.2.1")], folder, None, wan=True)
        (folder / "env").write_text(asyncio.run(env_file.adapted(text.replace("192.0.2.1", "127.0.0.1"), HOST)))
        settings = env_file.read_settings(folder / "env") | {"ETCD_DATA_DIR": f"{name}/data"}
        settings |= {f"ETCD_LISTEN_{kind}_URLS": "https://127.0.0.1:0" for kind in ("CLIENT", "PEER")}
        with (folder / "log").open("w") as log, subprocess.Popen(folder / "etcd", env=settings, stderr=log) as etcd:
            try:
                until(lambda: "ready to serve" in (folder / "log").read_text(), "etcd", 30)
            finally:
                etcd.terminate()
        restore.hand_over(folder, HOST)
        yield folder, settings


def test_etcd_knows_the_settings_and_serves_a_restored_copy(member):
    folder, settings = member
    unknown = re.findall(r"unrecognized environment.*?(ETCD_\w+)", (folder / "log").read_text())
    assert set(unknown) <= {"ETCD_ENABLE_V2"}  # 3.6 has dropped that API
    asyncio.run(restore.restore(folder / "data", folder / "copy", HOST, settings | NEW_CLUSTER))


@pytest.mark.parametrize("member", [pytest.param("newer", marks=ETCD_TIERS["newer"])], indirect=True)
def test_a_copy_that_still_expects_its_old_members_is_refused(member, monkeypatch):
    folder, settings = member
    if b"3.4" not in subprocess.check_output(["etcdctl", "version"]):
        pytest.skip("needs etcdctl 3.4")
    (folder / "etcdctl").symlink_to("/usr/bin/etcdctl")
    monkeypatch.setattr(restore, "choose_tool", lambda _: asyncio.sleep(0, "etcdctl"))
    with pytest.raises(BgplbError, match="does not serve"):
        asyncio.run(restore.restore(folder / "data", folder / "copy", HOST, settings | NEW_CLUSTER))
