"""The process that talks to receivers. Apprise takes 50 MB, so no daemon imports it.

It reads a JSON list of jobs from standard input, runs them in parallel, and prints one JSON result per line.
"""

import os
import re
import ssl
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
import requests
import urllib3.connection

from dataplane.host.tls import DEBIAN_BUNDLE, ca_bundle, without_strict_x509
from orchestrator.notify.failures import Failure, apprise_log, describe_error, http_failure
from orchestrator.notify.jobs import HTTP_TIMEOUT_S, SAY_READY, STAY, Job, Result, describe_errors

if TYPE_CHECKING:
    from orchestrator.notify.services import Plugin

_SEPARATOR_LENGTH = 2
"""Of the line break between the title and the body, where a service takes them as one text."""
_IGNORED_PINGS = {
    b"OK (not found)": "the monitor does not know this check",
    b"OK (rate limited)": "the monitor ignored the ping: too many requests",
}
"""What healthchecks.io answers, with status 200, to a ping that it has not counted."""


def run(job: Job) -> Result:
    """Run one job. Never raises."""
    try:
        if job.action == "ping":
            result = Result(job.receiver, _request("GET", job.url, None).error, "heartbeat")
        else:
            result = _send(job)
    except Exception as error:  # noqa: BLE001 - one receiver must not fail the others
        result = Result(job.receiver, describe_error(error))
    return replace(result, recipient=job.recipient)


def _send(job: Job) -> Result:
    from orchestrator.notify.services import WEBHOOK, UnusableUrl, resolve  # a ping needs no Apprise

    try:
        service = resolve(job.url)
    except UnusableUrl as error:
        return Result(job.receiver, str(error), rejected=job.action == "post", recipients=1)
    if job.action == "post" and service.name != WEBHOOK:
        return Result(job.receiver)
    result = Result(job.receiver, service.defect, service.name, recipients=len(service.recipients))
    if job.action == "check":
        return result
    if job.recipient is not None:
        return replace(result, **_deliver(job, service.name, service.recipients[job.recipient])._asdict())
    with ThreadPoolExecutor(len(service.recipients)) as threads:
        failures = list(threads.map(partial(_deliver, job, service.name), service.recipients))
    errors = service.defect or describe_errors([failure.error for failure in failures])
    reached = tuple(index for index, failure in enumerate(failures) if errors and not failure.error)
    return replace(result, error=errors, rejected=all(failure.rejected for failure in failures), reached=reached)


def _deliver(job: Job, service: str, plugin: Plugin | None) -> Failure:
    import apprise

    from orchestrator.notify.services import MAIL, WEBHOOK

    if plugin is None:
        return _request("POST", job.url, job.message)
    title, body = job.message["title"], job.message["message"]
    if service == WEBHOOK:
        plugin.payload_extras["event"] = job.message["event"]
    elif service != MAIL:
        title, body = _without_mentions(title), _without_mentions(body)
    if plugin.overflow_mode == apprise.OverflowMode.ATTACH:  # a self-hosted ntfy refuses attachments by default
        plugin.overflow_mode = apprise.OverflowMode.TRUNCATE
    if plugin.overflow_mode == apprise.OverflowMode.UPSTREAM:
        body = _truncate(body, plugin.body_maxlen - len(title) - _SEPARATOR_LENGTH)
    reached = _track_targets(plugin)
    with apprise_log() as log:
        notify = apprise.Apprise(plugin, asset=plugin.asset).notify
        if notify(body, title, job.message["type"], apprise.NotifyFormat.TEXT):
            return Failure()
    failure = next(iter(log.failures), Failure("the service did not accept the message"))
    if reached and len(plugin) > plugin.retry + 1:  # the URL was not split, so a retry would flood the other targets
        return Failure(f"some recipients: {failure.error}", rejected=True)
    return failure


def _track_targets(plugin: Plugin) -> list[object]:
    """Return a list that grows whenever the plugin reports a target as delivered."""
    reached, mark_delivered = list[object](), plugin.mark_delivered

    def record(key: object, per_message: bool = False) -> None:
        reached.append(key)
        mark_delivered(key, per_message)

    plugin.mark_delivered = record
    return reached


def _truncate(text: str, limit: int) -> str:
    """Cut the text to a service's limit. Apprise would cut it after adding markup, and so perhaps within a tag."""
    return text if len(text) <= limit else f"{text[: max(limit - 3, 0)]}..."


def _without_mentions(text: str) -> str:
    """Break mentions and Markdown links with a zero-width space. Some chats find them even in plain text."""
    return re.sub(r"@|\](?=\()", "\\g<0>\u200b", text)


def _request(method: str, url: str, document: dict[str, Any] | None) -> Failure:
    """Make one HTTP request, and return its error, if any. A redirect is an error: it would turn a POST into a GET."""
    with requests.request(
        method,
        url,
        json=document,
        headers={"User-Agent": "bgplb"},
        timeout=HTTP_TIMEOUT_S,
        allow_redirects=False,
        stream=True,
    ) as response:
        if not 200 <= response.status_code < 300:
            return http_failure(response.status_code)
        if method == "GET":
            with suppress(requests.RequestException):
                return Failure(_IGNORED_PINGS.get(next(response.iter_content(64), b"").strip(), ""))
        return Failure()


def _choose_certificates() -> None:
    """Use the same CAs and checks for HTTPS and SMTP, in this process only."""
    os.environ["SSL_CERT_FILE"] = os.environ["REQUESTS_CA_BUNDLE"] = ca_bundle(DEBIAN_BUNDLE)
    # Apprise accepts no context, so wrap the two factories that it gets its own from.
    for module, name in ((ssl, "create_default_context"), (urllib3.connection, "create_urllib3_context")):
        setattr(module, name, partial(_new_context, getattr(module, name)))


def _new_context(create: Callable[..., ssl.SSLContext], *arguments: Any, **options: Any) -> ssl.SSLContext:
    return without_strict_x509(create(*arguments, **options))


def main() -> None:
    _choose_certificates()
    for batch in sys.stdin.buffer if STAY in os.environ else [sys.stdin.buffer.read()]:
        _run_all(msgspec.json.decode(batch, type=list[Job]))


def _run_all(jobs: list[Job]) -> None:
    if SAY_READY in os.environ:
        for job in (each for each in jobs if each.action != "ping"):
            run(replace(job, action="check"))  # loads Apprise and its plugins
        sys.stdout.buffer.write(b"\n")
        sys.stdout.buffer.flush()
    with ThreadPoolExecutor(len(jobs)) as threads:
        for done in as_completed([threads.submit(run, job) for job in jobs]):
            sys.stdout.buffer.write(msgspec.json.encode(done.result()) + b"\n")
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
