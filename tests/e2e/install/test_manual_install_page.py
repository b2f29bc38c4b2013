"""docs/guides/install-manual.md on machines with systemd leads to the same installation."""

import pytest

from tests.e2e.install.manual_installation import ManualInstallation
from tests.support.daemons.box import need

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(600)]


def test_manual_setup_gives_a_served_pool_that_can_move(tmp_path_factory: pytest.TempPathFactory) -> None:
    need("nft", "sysctl")
    made = ManualInstallation(tmp_path_factory.mktemp("by-hand"))
    try:
        made.install()
        made.wait(made.settled, "a healthy pool with a ready standby", 60)
        first = made.pool()["owner"]
        assert "safe to reboot" in made["orch-1"].run("bgplb", "gateway", "drain", first, "--reason", "first test")
        assert made.pool()["owner"] not in (None, first)
        for name in made.machines:
            said = made[name].ask("bgplb", "doctor").stdout
            assert "None of " in said, f"{name}: {said}"
    finally:
        made.close()
