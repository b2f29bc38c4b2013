"""In the home network, each failure and each repair is one message. Run with -s to see the delays."""

import json
import threading
import time
from contextlib import contextmanager, suppress

import pytest
from bgplb_lab.control import wait_for
from bgplb_lab.home import ROUTER, SERVICE_HOST

from tests.support import speed
from tests.support.host_step import HIDDEN
from tests.support.internals import NOTIFY_SETTLE_S, AdminError, query_admin, verdict
from tests.support.lab.home import ECHO, home_lab
from tests.support.notify.mail_server import SmtpReceiver
from tests.support.notify.receivers import HttpReceiver, inside

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(400)]

POOL, WITHIN_S = "expose-tcp-443", 10


@contextmanager
def verdict_changes(socket):
    """Yield a growing list of (Unix time, verdict), sampled five times a second."""
    changes, done = [], threading.Event()

    def sample():
        while not done.wait(0.2):
            with suppress(AdminError):
                word = verdict(query_admin(socket, {"cmd": "status"}))["word"]
                if not changes or changes[-1][1] != word:
                    changes.append((time.time(), word))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield changes
    finally:
        done.set()
        thread.join()


@pytest.mark.timed
def test_power_cut_service_stop_and_each_recovery_send_one_notification_each(run_id):
    with (
        home_lab(f"{run_id}nt") as lab,
        inside(lab.pid("orch-1"), HttpReceiver) as web,
        inside(lab.pid("orch-1"), SmtpReceiver, None, {"bad@example.net": 550}) as smtp,
    ):
        assert lab.expose("443/tcp", "--to", ECHO, HIDDEN).returncode == 0
        lab.wait_until_ok()
        time.sleep(NOTIFY_SETTLE_S + 2)
        mail_url = f"mailto://127.0.0.1:{smtp.port}?from=vps@example.net&to=bad@example.net,good@example.net"
        for url in (f"{web.url}/slow", f"{web.url}/hook", mail_url):
            assert lab.bgplb("notify", "add", url).returncode == 0
        owner, delays = lab.owner(), {}

        def message_after(what, action, word):
            before = len(web.at("/hook"))
            action()
            request = wait_for(what, lambda: next(iter(web.at("/hook")[before:]), None), 90)
            print(request.json["title"], request.json["message"], changes, sep="\n")
            assert request.json["event"]["verdict"] == word == changes[-1][1]
            delays[what] = round(request.at_s - changes[-1][0], 1)
            mail = wait_for(f"{what}, by mail", lambda: next(iter(smtp.mails[before:]), None), 90)
            assert mail["Subject"].startswith(f"bgplb {word}")
            delays[f"{what}, by mail"] = round(mail.at_s - changes[-1][0], 1)
            return request.json["event"]

        def service(verb):
            return lambda: lab.command(SERVICE_HOST, {"cmd": verb, "name": "echo-tcp"})

        with verdict_changes(lab.socket_in("orch-1", "/run/bgplb/orch-1.sock")) as changes:
            (move,) = message_after("power cut", lambda: lab.power_off(owner), "DEGRADED")["moves"]
            assert (move["previous_owner"], move["owner"], move["pools"]) == (owner, lab.owner(), [POOL])
            assert web.at("/slow") and lab.ask(), "a receiver hangs, and clients are served"
            assert message_after("power on", lambda: lab.power_on(owner), "OK")["recovered_gateways"] == [owner]
            assert "ServiceDown" in message_after("service stopped", service("stop"), "OUTAGE")["reasons"][0]
            assert message_after("service started", service("start"), "OK")["recovered_pools"] == [POOL]
        time.sleep(2 * NOTIFY_SETTLE_S)
        print(f"seconds from the verdict to the message: {delays}")
        assert len(web.at("/hook")) == len(smtp.to("good@example.net")) == 4
        speed.target("seconds until the slowest notification", max(delays.values()), WITHIN_S)
        print(lab.bgplb("history").stdout, lab.bgplb("notify", "list").stdout)
        stories = json.loads(lab.bgplb("history", "-o", "json").stdout)["stories"]
        assert [each["what"] for each in stories if not each["moved"]][-2:] == ["service down", "service up"]
        check_lost_uplink(lab, web)


def check_lost_uplink(lab, web):
    """The history, the pool's availability and the recovery message agree on an outage that no move could end."""

    def message_with(field):
        return wait_for(field, lambda: next((x.json for x in web.at("/hook")[4:] if x.json["event"][field]), None), 120)

    def history():
        return json.loads(lab.bgplb("history", "-o", "json").stdout)

    before, began = history(), time.monotonic()
    lab.run_on(ROUTER, "nft", "table inet cut { chain lost { type filter hook forward priority 0; policy drop; }; }")
    message_with("unserved_pools")
    noticed = time.monotonic()
    assert history()["outages"][-1]["end"] is None
    at_least_s = time.monotonic() - noticed
    lab.run_on(ROUTER, "nft", "delete table inet cut")
    print(f"the uplink was cut for {time.monotonic() - began:.1f} s")
    recovery, after = message_with("recovered_pools"), history()
    print(recovery["title"], lab.bgplb("history").stdout, lab.bgplb("history", "explain").stdout, sep="\n")
    (outage,) = [each for each in after["outages"] if each not in before["outages"] and each["observed"]]
    assert (outage["pool"], outage["code"]) == (POOL, "SharedFault")
    assert at_least_s < outage["duration_ms"] / 1000 < time.monotonic() - began
    assert recovery["event"]["outage_ms"] == outage["duration_ms"] and "served again after" in recovery["message"]
    added_ms = after["availability"][0]["down_ms"] - before["availability"][0]["down_ms"]
    assert added_ms == pytest.approx(outage["duration_ms"], abs=50)
