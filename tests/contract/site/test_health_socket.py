"""What the packages add for the watchdog: etcd's health socket."""

import json
import subprocess
from contextlib import closing
from urllib.request import urlopen

import pytest

from dataplane.watchdog import watchdog
from tests.support.etcd.cluster import free_ports
from tests.support.pinned import bundled_etcd
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(300)]


@pytest.mark.parametrize("way", ["flag", "variable", "file", "unusable socket"])
def test_etcd_answers_the_watchdog_beside_a_users_metrics_url(way, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(watchdog, "ETCD_SOCKET", "missing/s" if way == "unusable socket" else "s")
    client, peer, metrics = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    urls = {"listen-client": client, "advertise-client": client, "listen-peer": peer, "listen-metrics": metrics}
    settings = {f"{name}-urls": url for name, url in urls.items()}
    environment = {"BGPLB_HEALTH_SOCKET": watchdog.ETCD_SOCKET}
    if way == "variable":
        environment["ETCD_LISTEN_METRICS_URLS"] = settings.pop("listen-metrics-urls")
    elif way == "file":
        (tmp_path / "etcd.yaml").write_text(json.dumps(settings))
        settings = {"config-file": "etcd.yaml"}
    command = ["bgplb-etcd", *(f"--{name}={value}" for name, value in settings.items())]
    with subprocess.Popen(command, executable=bundled_etcd(), env=environment, stderr=subprocess.PIPE) as etcd:
        try:
            assert any(b"serving metrics" in line for line in etcd.stderr)
            with urlopen(f"{metrics}/metrics", timeout=20) as reply:
                assert b"etcd_server_has_leader" in reply.read()
            if way != "unusable socket":
                with closing(watchdog.subject_of(etcd.pid, command).probe) as probe:
                    until(probe.has_progressed, "a reply", 20)
        finally:
            etcd.kill()
