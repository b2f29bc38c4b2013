"""Finds out why a delivery failed, in words that contain no part of the URL. Only the sender process imports it."""

import errno
import logging
import os
import re
import smtplib
import ssl
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import NamedTuple

from orchestrator.notify.jobs import LOCAL_CAUSE

REJECTION_STATUSES = (400, 413, 422)
"""HTTP statuses that blame the request's content."""
_LOCAL_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EPERM)
_SMTP_LOGIN_REQUIRED = 530
_SMTP_REFUSALS = {
    smtplib.SMTPAuthenticationError: "the login",
    smtplib.SMTPSenderRefused: "the sender",
    smtplib.SMTPDataError: "the message",
}


class Failure(NamedTuple):
    """The fields of the same names in `Result`."""

    error: str = ""
    rejected: bool = False


def http_failure(status: int) -> Failure:
    return Failure(f"HTTP status {status}", status in REJECTION_STATUSES)


def _logged_failure(text: str) -> Failure | None:
    """Find the HTTP status in a record. ntfy appends two digits to it; other services' long codes are no status."""
    if status := re.search(r"\berror=(\d{3})\b", text):
        return http_failure(int(status[1]))
    if code := re.fullmatch(r"Failed to send ntfy .*error=((\d{3})\d\d)\.", text, re.DOTALL):
        failure = http_failure(int(code[2]))
        return failure._replace(error=f"{failure.error} (ntfy's code {code[1]})")
    return None


def _failure(error: BaseException) -> Failure:
    """Classify an exception. SMTP's 5xx is final, but a message waits for a login to be corrected."""
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        status, refused = min(status for status, _ in error.recipients.values()), "the address"
    elif isinstance(error, smtplib.SMTPResponseException) and type(error) in _SMTP_REFUSALS:
        status, refused = error.smtp_code, _SMTP_REFUSALS[type(error)]
    else:
        return Failure(describe_error(error))
    login = isinstance(error, smtplib.SMTPAuthenticationError) or status == _SMTP_LOGIN_REQUIRED
    return Failure(f"SMTP status {status} for {refused}", status >= 500 and not login)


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
        if isinstance(error, OSError) and error.errno in _LOCAL_ERRORS:
            return f"{os.strerror(error.errno)}; {LOCAL_CAUSE}"
        if isinstance(error, OSError) and isinstance(error.errno, int):
            return os.strerror(error.errno) if error.errno > 0 else "the host name does not resolve"
        if (cause := error.__cause__ or error.__context__) is None:
            break
        error = cause
    return type(error).__name__


@dataclass(slots=True)
class AppriseLog:
    """What Apprise logged. Its calls return only success or failure, but it logs while it handles an exception."""

    warnings: int = 0
    failures: list[Failure] = field(default_factory=list)


_current: ContextVar[AppriseLog] = ContextVar("apprise_log")


class _Collector(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        log, error = _current.get(AppriseLog()), sys.exception()
        log.warnings += record.levelno == logging.WARNING
        if record.levelno < logging.WARNING and not isinstance(error, OSError):
            return  # SMTP's errors are logged only at debug level
        if error is not None:
            log.failures.append(_failure(error))
        elif failure := _logged_failure(record.getMessage()):
            log.failures.append(failure)


_COLLECTOR = _Collector()


@contextmanager
def apprise_log() -> Iterator[AppriseLog]:
    """Collect what Apprise logs in this thread. Its records contain secrets, so they go nowhere else."""
    logger = logging.getLogger("apprise")
    logger.propagate = False
    logger.setLevel(logging.DEBUG)
    logger.addHandler(_COLLECTOR)
    token = _current.set(log := AppriseLog())
    try:
        yield log
    finally:
        _current.reset(token)
