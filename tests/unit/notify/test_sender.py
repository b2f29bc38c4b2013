"""The sender process, against receivers on loopback."""

import asyncio
import html
import re
import signal
import socket
import ssl
from dataclasses import replace

import psutil
import pytest
import trustme

from orchestrator.daemons import sender_process
from orchestrator.daemons.sender_process import run_jobs
from orchestrator.notify import sender, services
from orchestrator.notify.events import message
from orchestrator.notify.jobs import Job
from tests.support.etcd.cluster import free_ports
from tests.support.notify.mail_server import SmtpReceiver
from tests.support.notify.messages import EVENT, HOSTILE, mail_url
from tests.support.notify.receivers import HttpReceiver
from tests.unit.notify.notifying_site import NotifyingSite

pytestmark = pytest.mark.smoke


async def errors(urls, content=None, timeout_s=60):
    jobs = [Job("send", name, url, content or message(EVENT)) for name, url in urls.items()]
    return {result.receiver: result.error async for result in run_jobs(jobs, timeout_s)}


@pytest.mark.slow
async def test_notification_is_delivered_to_webhook_ntfy_and_email_receivers(web):
    with SmtpReceiver() as smtp:
        urls = {
            "plain": f"{web.url}/plain?token=a%2Fb",
            "json": f"json://127.0.0.1:{web.port}/json",
            "ntfy": f"ntfy://127.0.0.1:{web.port}/topic?mode=private",
            "mail": mail_url(smtp),
        }
        assert await errors(urls) == dict.fromkeys(urls, "")
    (plain,), (wrapped,), (mail,) = web.at("/plain?token=a%2Fb"), web.at("/json"), smtp.mails
    assert plain.json["event"]["moves"] == [
        {"previous_owner": "gw-a", "owner": "gw-b", "cause": "bfd down", "pools": ["web"]}
    ]
    assert plain.json.items() <= wrapped.json.items()
    (ntfy,) = (each.json for each in web.requests if each not in (plain, wrapped))
    assert (ntfy["topic"], ntfy["title"]) == ("topic", "bgplb DEGRADED: web moved to gw-b")
    assert mail["Subject"] == ntfy["title"]
    for text in (ntfy["message"], mail.get_content()):
        assert "web moved from gw-a to gw-b: bfd down" in text


@pytest.mark.slow
async def test_email_notification_prevents_markup_and_header_injection():
    with SmtpReceiver() as smtp:
        assert await errors({"mail": mail_url(smtp)}, HOSTILE) == {"mail": ""}
    (mail,) = smtp.mails
    assert mail["Bcc"] is None and mail.get_content_type() == "text/plain"
    assert "<b>x</b> <!channel> @everyone" in mail.get_content()


@pytest.fixture
def chats(web, monkeypatch):
    """Points the chat plugins at the loopback receiver, and refuses any other host."""
    from apprise.plugins import discord, slack, telegram

    resolve = socket.getaddrinfo

    def loopback_only(host, *arguments, **options):
        assert host == "127.0.0.1"
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", loopback_only)
    monkeypatch.setattr(slack.NotifySlack, "webhook_url", f"{web.url}/slack")
    monkeypatch.setattr(telegram.NotifyTelegram, "notify_url", f"{web.url}/bot")
    monkeypatch.setattr(discord.NotifyDiscord, "notify_url", f"{web.url}/discord")

    def send(url, content=HOSTILE):
        assert sender.run(Job("send", "chat", url, content)).error == ""
        return web.requests[-1].json

    return send


def test_chat_notification_escapes_markup_and_mentions(chats):
    slack = chats(f"slack://T{'A' * 8}/B{'B' * 8}/{'C' * 24}")
    assert slack["mrkdwn"] is False
    for text in (slack["attachments"][0]["title"], slack["attachments"][0]["text"]):
        assert "&lt;!channel&gt;" in text and "<" not in text and "@everyone" not in text
    telegram = chats("tgram://123456789:abcdefg_hijklmnop/12345")
    assert telegram["parse_mode"] == "HTML"
    assert "&lt;b&gt;x&lt;/b&gt;" in telegram["text"] and "<b>x" not in telegram["text"]
    discord = chats(f"discord://{'1' * 24}/{'a' * 64}")
    assert "allow_mentions" not in discord
    assert "@everyone" not in discord["content"] and "](" not in discord["content"]


def test_long_notification_is_truncated_to_the_discord_and_telegram_limits(chats):
    long = message(replace(EVENT, reasons=("<&> " * 150,) * 8))
    discord = chats(f"discord://{'1' * 24}/{'a' * 64}", long)["content"]
    telegram = html.unescape(re.sub("</?b>", "", chats("tgram://123456789:abcdefg_hijklmnop/12345", long)["text"]))
    for text, limit in ((discord, 2000), (telegram.replace("\r\n", "\n"), 4096)):
        assert limit - 100 < len(text) <= limit
        assert text.startswith(long["title"]) and text.endswith("...")


@pytest.mark.parametrize("text", ["x", "@x_", "\xe9", "\u65e5", "\U0001f600"], ids=ascii)
@pytest.mark.parametrize("query", ["", "?format=markdown", "?overflow=truncate", "?overflow=split"])
def test_long_notification_meets_the_limits_of_ntfy_in_bytes(web, text, query):
    content = message(EVENT) | {"message": f"{'a' * 99}\n" * 20 + f"{text * 30}\n" * 100 + "end"}
    assert sender.run(Job("send", "phone", f"ntfy://127.0.0.1:{web.port}/topic{query}", content)).error == ""
    parts = [each.json["message"] for each in web.requests]  # an attachment would be no JSON
    assert all(len(each.encode()) < 4096 for each in parts) and all(len(each.body) < 8192 for each in web.requests)
    assert parts[0].startswith("a" * 99) and len(parts[0]) > 300
    assert parts[-1].endswith("end") == (len(parts) > 1) == ("split" in query)


def test_ntfy_gets_a_message_of_its_full_size_whole(web):
    content = message(EVENT) | {"message": "x" * 4095}
    assert sender.run(Job("send", "phone", f"ntfy://127.0.0.1:{web.port}/topic", content)).error == ""
    assert web.requests[0].json["message"] == content["message"]


@pytest.mark.parametrize(("code", "rejected"), [(40014, True), (41303, True), (40301, False), (42901, False)])
def test_error_of_ntfy_is_shown_and_is_final_if_it_blames_the_message(web, code, rejected):
    web.status, web.answer = code // 100, b'{"code": %d, "error": "hunter2"}' % code
    result = sender.run(Job("send", "phone", f"ntfy://127.0.0.1:{web.port}/topic", message(EVENT)))
    assert (result.error, result.rejected) == (f"HTTP status {web.status} (ntfy's code {code})", rejected)


@pytest.mark.slow
@pytest.mark.parametrize(("status", "rejected"), [(301, False), (400, True), (429, False)])
async def test_notification_redirect_is_a_failure_and_only_bad_request_is_not_retried(web, status, rejected):
    web.status = status
    urls = web.url, f"json://127.0.0.1:{web.port}/", f"ntfy://127.0.0.1:{web.port}/topic?mode=private"
    jobs = [Job("send", url, url, message(EVENT)) for url in urls]
    assert [(x.error, x.rejected) async for x in run_jobs(jobs, 60)] == [(f"HTTP status {status}", rejected)] * 3


@pytest.mark.slow
async def test_notification_delivery_errors_name_the_cause_without_leaking_the_url(web):
    web.status, (closed,) = 403, free_ports(1)
    urls = {
        "plain": f"{web.url}/hunter2",
        "ntfy": f"ntfy://127.0.0.1:{web.port}/hunter2?mode=private",
        "closed": f"http://127.0.0.1:{closed}/hunter2",
        "json": f"json://127.0.0.1:{closed}/hunter2",
        "mail": f"mailto://user:hunter2@example.net:{closed}?smtp=127.0.0.1",
        "unknown": "hunter2://hunter2",
    }
    assert await errors(urls) == {
        **dict.fromkeys(("plain", "ntfy"), "HTTP status 403"),
        **dict.fromkeys(("closed", "json", "mail"), "Connection refused"),
        "unknown": services.UNKNOWN_URL,
    }


@pytest.mark.slow
async def test_notification_sender_verifies_tls_certificates_against_the_trust_store(web, tmp_path, monkeypatch):
    authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    with HttpReceiver(tls) as https, SmtpReceiver(tls) as smtp:
        urls = {
            "plain": https.url,
            "json": f"jsons://127.0.0.1:{https.port}/",
            "mail": mail_url(smtp, "mailtos", "&mode=ssl"),
        }
        assert all("certificate is not trusted" in error for error in (await errors(urls)).values())
        assert not https.requests and not smtp.mails
        authority.cert_pem.write_to_path(tmp_path / "ca.pem")
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        assert await errors(urls) == dict.fromkeys(urls, "")


@pytest.mark.slow
async def test_notification_sender_delivers_in_parallel_and_keeps_urls_out_of_argv_and_environ(web):
    before = set(psutil.Process().children())
    jobs = [Job("send", name, f"{web.url}/{name}/hunter2", message(EVENT)) for name in ("slow", "fast")]
    results = run_jobs(jobs, 60)
    assert (await anext(results)).receiver == "fast"
    (child,) = set(psutil.Process().children()) - before
    assert "hunter2" not in repr([child.cmdline(), child.environ()])
    await results.aclose()
    assert not child.is_running()


@pytest.mark.slow
@pytest.mark.parametrize(("total_s", "error"), [(60, ""), (1, "the cause is on this host")])
async def test_a_slow_start_of_the_sender_is_not_charged_to_the_receiver(web, monkeypatch, total_s, error):
    start = sender_process._start

    async def starved(jobs):
        process = await start(jobs)
        process.send_signal(signal.SIGSTOP)
        if not error:
            asyncio.get_running_loop().call_later(2.1, process.send_signal, signal.SIGCONT)
        return process

    monkeypatch.setattr(sender_process, "_start", starved)
    monkeypatch.setattr(sender_process, "_INTERACTIVE_TOTAL_S", total_s)
    (found,) = (await errors({"fast": web.url}, timeout_s=min(2, total_s))).values()
    assert error in found and bool(found) == bool(error)


@pytest.mark.slow
async def test_notification_to_an_unresponsive_receiver_times_out(web):
    assert await errors({"slow": f"{web.url}/slow"}, timeout_s=1) == {"slow": "no answer within 1 s"}


@pytest.mark.parametrize(
    ("refusals", "error", "rejected"),
    [
        ({"me@example.net": 550}, "SMTP status 550 for the address", True),
        ({"me@example.net": 450}, "SMTP status 450 for the address", False),
        ({"MAIL": 553}, "SMTP status 553 for the sender", True),
        ({"MAIL": 530}, "SMTP status 530 for the sender", False),
        ({"DATA": 554}, "SMTP status 554 for the message", True),
    ],
)
def test_refused_mail_has_its_status_and_is_dropped_if_that_is_final(refusals, error, rejected):
    with SmtpReceiver(refusals=refusals) as smtp:
        result = sender.run(Job("send", "mail", mail_url(smtp), message(EVENT)))
    assert (result.error, result.rejected) == (error, rejected)


class SendingSite(NotifyingSite):
    """Delivers for real, in threads to save the start of a process for each attempt."""

    async def transport(self, jobs, timeout_s):
        for job in jobs:
            yield await asyncio.to_thread(sender.run, job)


@pytest.mark.parametrize(("more", "status", "late"), [(",", 550, 0), (",", 450, 1), ("&cc=", 450, 1)])
async def test_refused_address_neither_repeats_nor_delays_the_mail_of_the_other(tmp_path, more, status, late):
    with SmtpReceiver(refusals={"other@example.net": status}) as smtp:
        site = SendingSite(tmp_path)
        site.configure("mail", url=mail_url(smtp, more=f"{more}other@example.net"))
        for number, word in enumerate(("OK", "DEGRADED", "OUTAGE")):
            site.show(word)
            await site.run(6)
            assert len(smtp.to("me@example.net")) == number
            await site.run(20, 5)
        assert site.report("mail")["error"] == f"recipient 2 of 2: SMTP status {status} for the address"
        smtp.refusals.clear()
        site.start("orch-1")
        await site.run(20, 5)
        assert len(smtp.to("me@example.net")) == 2 and site.report("mail")["queued"] == 0
        assert [mail["Subject"].split(":")[0] for mail in smtp.to("other@example.net")] == ["bgplb OUTAGE"] * late
        await site.running["orch-1"].test("mail")
        assert site.report("mail")["error"] is None


@pytest.mark.parametrize("url", ["tgram://123456789:abcdefg_hijklmnop/77777/88888", "ntfy://127.0.0.1:{}/77777,88888"])
@pytest.mark.parametrize("limit", [1, 2], ids=["not split", "split"])
async def test_forbidden_chat_does_not_flood_the_other(tmp_path, web, chats, monkeypatch, url, limit):
    monkeypatch.setattr(services, "MAX_RECIPIENTS", limit)
    site, web.forbidden = SendingSite(tmp_path), b"77777"
    site.configure("chat", url=url.format(web.port))
    await site.run(2)
    site.show("OUTAGE")
    await site.run(15)
    assert [sum(chat in each.body for each in web.requests) for chat in (b"77777", b"88888")] == [limit, 1]
    assert site.report("chat")["error"].endswith(": HTTP status 403")


async def test_stored_url_with_an_invalid_address_still_reaches_the_valid_one(tmp_path):
    with SmtpReceiver() as smtp:
        site = SendingSite(tmp_path)
        site.configure("mail", url=mail_url(smtp, more=",nobody"))
        await site.run(2)
        site.show("OUTAGE")
        await site.run(20)
    assert len(smtp.mails) == 1 and "NAME@DOMAIN" in site.report("mail")["error"]


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("ntfy://localhost:9", "a port but no topic"),
        ("ntfy://hunter2.example.net", "no valid recipient"),
        ("ntfy://localhost/hunter2.topic", "only letters, digits"),
        ("ntfy://localhost/good/hunter2.topic", "a recipient or an option"),
        ("mailto://user:hunter2@example.net?to=notanaddress", "NAME@DOMAIN"),
        ("mailto://user:a#b/hunter2@example.net?to=me@example.net", "percent-encode"),
        ("mailto://user:a#b/hunter2@example.net?from=me@example.net&smtp=localhost", "percent-encode"),
        ("tgram://123456789:hunter2", "CHAT_ID"),
        ("nctalk://user:hunter2@localhost", "no valid recipient"),
        ("mqtt://localhost/hunter2", "needs a library"),
        ("slack://hunter2", "that Slack needs"),
    ],
)
def test_check_says_why_a_url_cannot_work(chats, url, reason):
    error = sender.run(Job("check", "new", url)).error
    assert reason in error and "hunter2" not in error


def test_check_says_when_the_public_ntfy_server_is_meant(chats):
    result = sender.run(Job("check", "new", "ntfys://topic"))
    assert not result.error and "public server ntfy.sh" in result.service


@pytest.mark.parametrize(("query", "expected"), [("", (10, 20)), ("?rto=3", (10, 3)), ("?cto=2", (2, 20))])
def test_apprise_gets_the_timeouts_of_a_plain_webhook_unless_the_url_has_its_own(query, expected):
    (plugin,) = services.resolve(f"json://127.0.0.1/{query}").recipients
    assert plugin.request_timeout == expected


@pytest.mark.parametrize(("answer", "fails"), [(b"OK", False), (b"", False), (b"OK (not found)", True)])
def test_ping_that_the_monitor_ignores_is_a_failure(web, answer, fails):
    web.answer = answer
    assert bool(sender.run(Job("ping", "monitor", web.url)).error) == fails
