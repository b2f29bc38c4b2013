"""Notifications, the live page and journal priorities on a server from the packages, under the hardened unit."""

import json
import ssl
from contextlib import closing

import pytest
import trustme

from tests.support.notify.receivers import HttpReceiver, LoopbackDns, inside
from tests.support.sites.built import debian, packages
from tests.support.sites.home_site import PUBLIC, SERVER
from tests.support.sites.quick_start import INSTALL, get_page
from tests.support.sites.systemd_machine import SystemdMachine

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

NAME, SECRET = "hooks.example.net", "hunter2"


def test_hardened_unit_delivers_notifications_over_tls_and_logs_priorities(tmp_path):
    authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(NAME).configure_cert(tls)
    with closing(SystemdMachine(tmp_path, SERVER, debian())) as host:
        host.type("ip link set lo up; ip link add eth0 up type veth peer name far; ip link set far up")
        host.type(f"ip address add {PUBLIC}/24 dev eth0; ip route add default dev eth0; rm -f /etc/resolv.conf")
        host.receive((packages()[0].parent / "server").glob("*.deb"), "/root/server")
        host.type(dict(INSTALL)[SERVER])
        host.type(f"bgplb init --address {PUBLIC}")
        host.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
        with inside(host.pid, LoopbackDns), inside(host.pid, HttpReceiver, tls) as web:
            host.type(f"echo jsons://{NAME}:{web.port}/{SECRET} | bgplb notify add -")
            assert host.type("stat -c '%U %a' /etc/bgplb/notifications.yaml") == "bgplb 600\n"
            assert "certificate is not trusted" in host.ask("bgplb", "notify", "test").stdout
            host.write("/etc/ssl/certs/ca-certificates.crt", authority.cert_pem.bytes().decode())
            assert host.type("bgplb notify test 2>&1") == "jsons: delivered\n"

            host.type("bgplb page on")
            assert "modified locally" not in host.type("bgplb init")
            assert get_page(host, "/")[0] == 200

            host.type("systemctl stop bgplb-etcd")
            host.wait(lambda: web.events()[-1]["verdict"] == "UNKNOWN", "the message about etcd", 90)
        lines = host.type("journalctl -u bgplb-orchestrator -p warning -o cat").splitlines()
        logged = [json.loads(line) for line in lines if line.startswith("{")]
        assert "status changed" in {each["event"] for each in logged}
        assert "info" not in {each["level"] for each in logged}
        host.ask("bgplb", "doctor", "--bundle", "/root/case.tar.gz")
        assert SECRET not in host.type("journalctl -o cat; tar -xzOf case.tar.gz; bgplb notify list")
        assert not {"notifications.yaml", "page.yaml"} & set(host.type("bgplb reset --yes; ls /etc/bgplb").split())
