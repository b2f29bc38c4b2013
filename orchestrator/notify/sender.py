"""The short-lived process that talks to receivers. Apprise takes 50 MB, so no daemon imports it.

It reads a JSON list of jobs from standard input, runs them in parallel, and prints one JSON result per line.
"""

import logging
import os
import re
import smtplib
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import certifi
import msgspec
import requests

from orchestrator.notify.jobs import Job, Result, is_http

HTTP_TIMEOUT_S = (10, 20)
"""For connecting and for reading."""
UNKNOWN_URL = "not a valid URL of a supported service"
DEBIAN_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
WEBHOOK = "JSON webhook"
_SEPARATOR_LENGTH = 2
"""Of the line break between the title and the body, where a service takes them as one text."""
REJECTION_STATUSES = (400, 413, 422)
"""HTTP statuses that blame the request's content."""


class _Failure(NamedTuple):
    """The fields of the same names in `Result`."""

    error: str = ""
    rejected: bool = False


_errors: ContextVar[list[_Failure]] = ContextVar("errors")


def run(job: Job) -> Result:
    """Run one job. Never raises."""
    try:
        if job.action == "ping":
            return Result(job.receiver, _request("GET", job.url, None).error, "heartbeat")
        return _send(job)
    except Exception as error:  # noqa: BLE001 - one receiver must not fail the others
        return Result(job.receiver, describe_error(error))


def _send(job: Job) -> Result:
    import apprise

    asset = apprise.AppriseAsset(
        app_id="bgplb", app_desc="bgplb", app_url="", image_url_mask="", image_url_logo="", http_redirects=False
    )
    service = apprise.Apprise.instantiate(job.url, asset=asset)
    if service is None and not is_http(job.url):
        return Result(job.receiver, UNKNOWN_URL)
    name = WEBHOOK if service is None or service.service_name == "JSON" else str(service.service_name)
    result = Result(job.receiver, "", name)
    if job.action == "check":
        return result
    if service is None:
        return replace(result, **_request("POST", job.url, job.message)._asdict())
    title, body = job.message["title"], job.message["message"]
    if name == WEBHOOK:
        vars(service)["payload_extras"]["event"] = job.message["event"]
    elif name != "E-Mail":
        title, body = _without_mentions(title), _without_mentions(body)
    if service.overflow_mode == apprise.OverflowMode.UPSTREAM:
        body = _truncate(body, service.body_maxlen - len(title) - _SEPARATOR_LENGTH)
    errors: list[_Failure] = []
    _errors.set(errors)
    if apprise.Apprise(service, asset=asset).notify(body, title, job.message["type"], apprise.NotifyFormat.TEXT):
        return result
    return replace(result, **next(iter(errors), _Failure("the service did not accept the message"))._asdict())


def _truncate(text: str, limit: int) -> str:
    """Cut the text to a service's limit. Apprise would cut it after adding markup, and so perhaps within a tag."""
    return text if len(text) <= limit else f"{text[: max(limit - 3, 0)]}..."


def _without_mentions(text: str) -> str:
    """Break mentions and Markdown links with a zero-width space. Some chats find them even in plain text."""
    return re.sub(r"@|\](?=\()", "\\g<0>\u200b", text)


def _request(method: str, url: str, document: dict[str, Any] | None) -> _Failure:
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
        return _Failure() if 200 <= response.status_code < 300 else _http_failure(response.status_code)


def _http_failure(status: int) -> _Failure:
    return _Failure(f"HTTP status {status}", status in REJECTION_STATUSES)


def describe_error(error: BaseException) -> str:
    """Describe a failure by its root cause. The text of an exception is not used, because it may contain the URL."""
    for _ in range(20):
        if isinstance(error, ssl.SSLCertVerificationError):
            return f"the TLS certificate is not trusted (X.509 error {error.verify_code})"
        if isinstance(error, ssl.SSLError):
            return "the TLS handshake failed"
        if isinstance(error, smtplib.SMTPResponseException):
            return f"SMTP status {error.smtp_code}"
        if isinstance(error, TimeoutError):
            return "timed out"
        if isinstance(error, OSError) and isinstance(error.errno, int):
            return os.strerror(error.errno) if error.errno > 0 else "the host name does not resolve"
        if (cause := error.__cause__ or error.__context__) is None:
            break
        error = cause
    return type(error).__name__


class _ErrorCollector(logging.Handler):
    """Finds out why a plugin failed. Apprise returns only a truth value, but logs while it handles the exception."""

    def emit(self, record: logging.LogRecord) -> None:
        if (error := sys.exception()) is not None:
            rejected = isinstance(error, smtplib.SMTPDataError) and error.smtp_code >= 500
            _errors.get([]).append(_Failure(describe_error(error), rejected))
        elif status := re.search(r"\berror=(\d{3})\b", record.getMessage()):
            _errors.get([]).append(_http_failure(int(status[1])))


def _choose_certificates() -> None:
    """Use the same CAs for HTTPS and SMTP: the system's, or certifi's where it has none, as in the image."""
    system = str(DEBIAN_BUNDLE) if DEBIAN_BUNDLE.is_file() else None
    bundle = ssl.get_default_verify_paths().cafile or system or certifi.where()
    os.environ["SSL_CERT_FILE"] = os.environ["REQUESTS_CA_BUNDLE"] = bundle


def main() -> None:
    _choose_certificates()
    logging.getLogger("apprise").addHandler(_ErrorCollector(logging.WARNING))
    jobs = msgspec.json.decode(sys.stdin.buffer.read(), type=list[Job])
    with ThreadPoolExecutor(len(jobs)) as threads:
        for done in as_completed([threads.submit(run, job) for job in jobs]):
            sys.stdout.buffer.write(msgspec.json.encode(done.result()) + b"\n")
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
