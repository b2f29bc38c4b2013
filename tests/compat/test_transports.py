"""A notifier delivers through the transports that programs wrote for 0.4.0, which knew no recipients, and for 0.5.0."""

from dataclasses import replace

import pytest

from orchestrator.notify.jobs import Result
from tests.notify.notifying_site import NotifyingSite


async def sends_every_job(site, jobs, _timeout_s):
    """Page each recipient."""
    for job in jobs:
        site.sent.append(job)
        yield Result(job.receiver, "", "pager")


def success(job):
    return Result(job.receiver, "", "pager")


def declared(check):
    async def transport(site, jobs, _timeout_s):
        for job in jobs:
            site.attempts.append(job.action)
            if job.action != "check":
                site.sent.append(job)
                yield success(job)
            elif result := check(job):
                yield result

    transport.takes_checks = True
    return transport


async def outage(folder, transport):
    site = type("CustomSite", (NotifyingSite,), {"transport": transport})(folder)
    await site.run(3)
    site.show("OUTAGE", dead=["gw-a"])
    await site.run(60)
    return site


@pytest.mark.parametrize(
    "transport",
    [
        pytest.param(sends_every_job, id="sends every job"),
        pytest.param(declared(success), id="passes checks"),
        pytest.param(declared(lambda job: None), id="ignores checks"),
        pytest.param(declared(lambda job: job.message["title"]), id="raises at checks"),
        pytest.param(declared(lambda job: Result(job.receiver, "no title")), id="fails checks"),
    ],
)
async def test_a_transport_without_recipients_sends_each_alert_once(tmp_path, transport):
    site = await outage(tmp_path, transport)
    assert site.verdicts("phone") == site.verdicts("mail") == ["OUTAGE"]
    assert (site.report("phone")["queued"], site.report("phone")["error"]) == (0, None)
    assert site.attempts.count("check") <= 6


@pytest.mark.parametrize(
    ("declares", "failed_checks", "expected"),
    [(False, 0, [None, 0, 1]), (True, 0, [0, 1, 0, 1]), (True, 2, [0, 1, 0, 1]), (True, 3, [None, 0, 1])],
)
async def test_a_transport_that_counts_recipients_gets_a_job_for_each(tmp_path, declares, failed_checks, expected):
    async def transport(site, jobs, _timeout_s):
        for job in jobs:
            site.attempts.append(job.receiver)
            result = Result(job.receiver, recipient=job.recipient, recipients=2)
            if site.attempts.count(job.receiver) <= failed_checks:
                result = replace(result, error="no answer", recipients=0)
            elif job.action == "send":
                site.sent.append(job)
            yield result

    transport.takes_checks = declares
    site = await outage(tmp_path, transport)
    site.show("OK")
    await site.run(120)
    assert [job.recipient for job in site.sent if job.receiver == "phone"] == expected
