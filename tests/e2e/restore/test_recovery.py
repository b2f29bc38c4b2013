"""A server from the packages is lost without anybody having backed it up. The tests share one site, in order."""

import json
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from orchestrator.api import ExitCode
from tests.e2e.restore.replaceable_site import SECOND, ReplaceableSite
from tests.support.internals import content_of_sealed_backup, new_recovery_key
from tests.support.repository.pages import read_page
from tests.support.sites.home_site import GATEWAYS, PUBLIC, SERVER, SERVICE

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timed, pytest.mark.timeout(900)]

REMOVED, KEPT = GATEWAYS
PASSWORD = "not-a-real-password"
PRINTED_KEY = re.compile(r"BGPLB1(?:-\w{5}){8}")
RESTORE = "bgplb restore --open-firewall"


class RecoverableSite(ReplaceableSite):
    command_s, key = 300, ""

    def copies(self, gateway: str) -> list[bytes]:
        """The latest first."""
        folder = Path(f"/proc/{self[gateway].pid}/root/var/lib/bgplb/backups")
        return [path.read_bytes() for path in sorted(folder.glob("*.backup"), reverse=True)]

    def has_saved(self, gateway: str, *texts: str) -> bool:
        with suppress(IndexError, FileNotFoundError):
            content = content_of_sealed_backup(self.copies(gateway)[0], self.key)
            return all(text.encode() in content for text in texts)
        return False

    def gateways(self) -> list[str]:
        return [each["name"] for each in self.status().get("gateways", ())]

    def traces(self) -> str:
        """What a failed restore must leave as it was."""
        return self[SERVER].type("find /etc/bgplb -type f; ls -d /var/lib/bgplb*; ufw status")

    def check_shut_out(self, attempt: str = "bgplb renew --force") -> None:
        """The removed gateway still runs, with its certificate, its WireGuard key and its token."""
        self.wait(lambda: self.served() and self.gateways() == [KEPT], "the site without the removed gateway", 90)
        assert "was removed from the site" in self.enter(REMOVED, attempt, ExitCode.REFUSED)
        serial = self[REMOVED].type(f"openssl x509 -noout -serial -in /etc/bgplb/bgplb-node-{REMOVED}.pem")
        listed = self[SERVER].type("openssl crl -inform DER -noout -text -in /etc/bgplb/etcd.crl")
        assert serial.strip().partition("=")[2] in listed
        assert self[SERVER].type("ls -d /sys/class/net/bgplb-g*").count("bgplb-g") == 1
        assert " valid" not in self.enter(SERVER, "bgplb token list")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecoverableSite]:
    with RecoverableSite(tmp_path_factory.mktemp("recovery"), tools=["openssl"], installed=True) as made:
        made.init_and_join()
        (made.key,) = PRINTED_KEY.findall(made.printed)
        made.enter(SERVER, f"bgplb expose 443/tcp --to {SERVICE}:443")
        made.wait_healthy()
        yield made


def test_a_server_that_nobody_has_backed_up_is_restored_from_its_gateways(site: RecoverableSite) -> None:
    assert json.loads(site[SERVER].run("bgplb", "init", "-o", "json"))["recovery_key"] is None
    site.enter(SERVER, f"bgplb pool drain {site.status()['pools'][0]['name']} --reason before-the-backup")
    site.enter(SERVER, f"echo 'secret: {PASSWORD}' > /etc/bgplb/own.txt")
    waited_s = site.wait(
        lambda: all(site.has_saved(each, "before-the-backup", PASSWORD) for each in GATEWAYS), "the copies", 200, 1
    )
    print(f"both gateways had the change after {waited_s:.0f} s, in {len(site.copies(KEPT)[0])} bytes")
    assert not any(text in copy for copy in site.copies(KEPT) for text in (PASSWORD.encode(), b"PRIVATE KEY"))
    assert site.key not in site[SERVER].type("journalctl -o cat; grep -rah BGPLB1 /etc/bgplb /var/lib/bgplb* || true")
    assert not [each for each in site.status().get("warnings", ()) if each["kind"] == "backup"]
    agents = site.agents()
    site.replace_server(PUBLIC)
    traces, other = site.traces(), new_recovery_key()
    assert "needs another recovery key" in site.enter(SERVER, f"echo {other} | {RESTORE}", ExitCode.BAD_INPUT)
    assert site.traces() == traces
    began = time.monotonic()
    site.enter(SERVER, f"echo {site.key} | {RESTORE}")
    site.served_in_time("from the gateways", began)
    assert site.agents() == agents
    assert "before-the-backup" in site.enter(SERVER, "bgplb history").partition("restored from a backup")[0]
    assert PASSWORD in site[SERVER].read("/etc/bgplb/own.txt")


def test_the_manuals_backups_leave_no_readable_file(site: RecoverableSite) -> None:
    site[SERVER].write("/usr/local/bin/ssh", '#!/bin/sh\nshift; "$@" | cat\n')
    commands = read_page("docs/guides/backup.md").section("Back up to a file").blocks("sh")
    for command in (*commands, "bgplb backup - > bgplb.tar.gz"):
        site.enter(SERVER, f"chmod +x /usr/local/bin/ssh; umask 022; rm -f bgplb.tar.gz; {command}")
        assert site[SERVER].type("stat -c %a /root/bgplb.tar.gz").strip() == "600"
    site.download()


def test_a_gateway_that_was_removed_after_the_backup_stays_removed(site: RecoverableSite) -> None:
    assert "warning" not in site.enter(SERVER, f"bgplb gateway remove {REMOVED} --force")
    site.enter(SERVER, "bgplb reset --yes")
    output = site.enter(SERVER, "bgplb restore bgplb.tar.gz --open-firewall")
    assert f"removed after the backup, and still revoked: {REMOVED}" in output
    site.check_shut_out()


def test_a_gateway_that_was_off_hands_the_removal_back_when_it_returns(site: RecoverableSite) -> None:
    site.power_off(KEPT)
    site.enter(SERVER, "bgplb reset --yes")
    assert f"{KEPT} did not call" in site.enter(SERVER, "bgplb restore bgplb.tar.gz --open-firewall")
    assert REMOVED in site.gateways()
    site.power_on(KEPT)
    print(f"removed again after {site.wait(lambda: REMOVED not in site.gateways(), 'the removal', 120, 1):.0f} s")
    site.wait(lambda: not site[SERVER].type("find /var/lib/bgplb-join -name '*.crl'"), "the end of the removal")
    site.check_shut_out()


def test_a_replaced_key_restores_the_server_at_a_new_address(site: RecoverableSite) -> None:
    site.enter(SERVER, "bgplb recovery key", ExitCode.REFUSED)
    (site.key,) = PRINTED_KEY.findall(output := site.enter(SERVER, "bgplb recovery key --replace"))
    assert "warning" not in output
    site.replace_server(SECOND)
    commands = {
        SERVER: f"echo {site.key} | {RESTORE}",
        KEPT: f"true; until bgplb join {SECOND}; do test $((tries += 1)) -lt 5; done",  # the restore may not listen yet
    }
    site.in_parallel(lambda host: site.enter(host.name, commands.get(host.name, commands[SERVER])), commands)
    site.check_shut_out(f"bgplb join {SECOND}")
