"""A site from the packages meets a closed join port, a wrong clock and a leak. The tests share it, in order."""

import json
import re
from pathlib import Path

import pytest

from orchestrator.api import ExitCode
from tests.support.internals import make_renewal_failure_lasting, renewal_error
from tests.support.repository.pages import read_page
from tests.support.sites.aging import AgingServers
from tests.support.sites.dns_hook import HOOK, HOOK_SCRIPT
from tests.support.sites.home_site import CLIENT, GATEWAYS, PUBLIC, SERVER
from tests.support.sites.quick_start import join_command
from tests.support.sites.several_servers import SECOND

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]
FIRST = GATEWAYS[0]
CLOSE_PORT = "table inet provider { chain c { type filter hook forward priority 0; tcp dport 7443 drop; }; }"
KEYS = "find /etc/bgplb /var/lib/bgplb -name '*.key' -exec sha256sum {} + | cut -c-64"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with AgingServers(tmp_path_factory.mktemp("certificates"), installed=True) as made:
        made.boot(SECOND)
        made.set_up_first()
        yield made


def shown(site, host, command):
    return site.enter(host, f"{command} || true")


def test_a_closed_join_port_is_named_before_and_after_the_certificates_expire(site, request):
    def reopen():
        site.internet.run("nft", "flush table inet provider")
        site.on_each(GATEWAYS, "systemctl restart bgplb-renew")  # the unit's own retry takes five minutes

    request.addfinalizer(reopen)
    assert "renewed automatically" in site.enter(SERVER, "bgplb status")
    site.internet.run("nft", CLOSE_PORT)
    site.enter(FIRST, "systemctl restart --no-block bgplb-renew")
    site.wait(lambda: renewal_error(site.etc(FIRST)), "the failure")
    assert "TCP port 7443" in shown(site, FIRST, "bgplb doctor")
    make_renewal_failure_lasting(site.etc(FIRST))
    site.age(GATEWAYS, -1)

    def is_reported():
        status = site.status()
        expired = {each["host"] for each in status.get("warnings", ()) if each["kind"] == "certificate"}
        return expired == set(GATEWAYS) and "TCP port 7443" in str(status["verdict"])

    site.wait(is_reported, "the warnings", 150)
    site.on_each(GATEWAYS, "systemctl kill --kill-who=main -s KILL bgplb-node-agent")
    site.wait(lambda: all(each.get("certificate_expired") for each in site.status()["gateways"]), "the diagnosis")
    for command in ("bgplb status", "bgplb doctor --all"):
        text = shown(site, SERVER, command)
        assert "certificate expired" in text and "reach etcd's port" not in text
    for command in ("bgplb status", "bgplb doctor"):
        text = shown(site, FIRST, command)
        assert "expired" in text and "TCP port 7443" in text
    assert site.served()
    reopen()
    site.enter(SERVER, "bgplb status --wait 150")


@pytest.mark.parametrize("offset", ["-400d", "+7000d"])
def test_a_gateway_with_a_wrong_clock_renews_and_reaches_etcd(site, offset):
    site[FIRST].receive(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), "/opt")
    clock = (
        f"LD_PRELOAD=/opt/libfaketimeMT.so.1 FAKETIME={offset} FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_DISABLE_SHM=1"
    )
    site.age([FIRST], 44)
    assert "renewed until" in site.enter(FIRST, f"{clock} bgplb renew")
    text = shown(site, FIRST, f"{clock} bgplb doctor")
    assert "1 of 1 members answer" in text and "its clock is a day or more" in text
    site.enter(FIRST, "bgplb renew")


def test_a_backup_whose_ca_has_ended_is_restored(site):
    site.enter(SERVER, "bgplb backup /root/old.tar.gz; mkdir old; tar -C old -xf old.tar.gz")
    site.age([SERVER], -1, ca=True)
    site.enter(SERVER, "cd /etc/bgplb; cp --parents ca.pem site/pki/ca.pem joined.json /root/old/etc")
    site.enter(SERVER, "tar -C old -czf old.tar.gz .; bgplb restore old.tar.gz --force")
    site.enter(SERVER, "bgplb status --wait 120")
    assert site.ca_days_left(SERVER) > 3600


def test_the_manuals_procedure_replaces_all_keys_and_keeps_the_site(site):
    def kept():
        exposures = json.loads(site[SERVER].run("bgplb", "expose", "list", "-o", "json"))["exposures"]
        return len(exposures), site[SERVER].type("cd /etc/bgplb; cat notifications.yaml dns.yaml")

    def keys():
        return {each for name in (SERVER, SECOND, *GATEWAYS) for each in site[name].type(KEYS).split()}

    section = read_page("docs/guides/replace-keys.md")
    back_up, reset, restore = re.findall(r"```sh\n +(.*)", section.text)
    site.add_server(SECOND)
    for name in (SERVER, SECOND):
        site[name].write(HOOK, HOOK_SCRIPT, 0o755)
    site.enter(SERVER, f"bgplb dns set www.example.net --hook {Path(HOOK).name}")
    site.enter(SERVER, f"bgplb notify add --heartbeat http://{CLIENT}:9/ping")
    site.enter(SERVER, f"bgplb pool drain {site.status()['pools'][0]['name']} --reason before-the-leak")
    old_join, old_keys, before = join_command(site.enter(SERVER, "bgplb token create")), keys(), kept()
    site.enter(SERVER, f"cp -r /etc/bgplb/site/pki old-pki; {back_up}")
    site.on_each((SECOND, *GATEWAYS), reset)
    site.enter(
        SERVER,
        f"""{restore} &
        while kill -0 $! && ! grep -qs services /etc/bgplb/site/restore.json; do sleep 0.05; done; kill -9 $!""",
    )
    join = join_command(site.enter(SERVER, restore))
    assert "another CA" in site.enter(FIRST, old_join, ExitCode.REFUSED)
    site.on_each(GATEWAYS, f"{join} --open-firewall")
    site.wait_served(SERVER)
    site.add_server(SECOND)
    assert kept() == before and "before-the-leak" in site.enter(SERVER, "bgplb history")
    assert old_keys.isdisjoint(new_keys := keys()) and len(new_keys) == len(old_keys)
    etcdctl = f"bgplb-etcdctl --endpoints https://{PUBLIC}:2379 --cacert /etc/bgplb/ca.pem"
    for folder, is_accepted in (("/etc/bgplb/site/pki", True), ("old-pki", False)):
        command = f"timeout 10 {etcdctl} --cert {folder}/root.pem --key {folder}/root.key user list"
        assert ("bgplb-edge-server" in shown(site, SERVER, command)) == is_accepted
