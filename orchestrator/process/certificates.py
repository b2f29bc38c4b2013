"""Warns when a host's certificate is about to expire, or its renewal does not work. The daemons and `doctor` use it."""

import math
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache
from pathlib import Path

from dataplane.host import atomic_file
from fsm.problems import WarningKind
from fsm.records.host import HostWarning
from orchestrator.config.sections import Etcd
from orchestrator.process.container import in_container
from orchestrator.process.renewal_state import LASTING_S, RenewalState
from orchestrator.store.auth import NAME_PREFIX
from orchestrator.store.certificate_dates import EARLIEST, FOLDER_LIFETIME, REQUESTED_LIFETIME, SKEW, due_time
from orchestrator.store.port import StoreError, Unavailable
from orchestrator.store.validity import expiry_s, validity

EXPIRY_WARNING, EXPIRY_URGENT = timedelta(days=30), timedelta(days=14)
"""For short-lived certificates these shrink to a third and a sixth of the lifetime."""


def expiry_warning(path: Path, etcd: Etcd, now: datetime) -> HostWarning | None:
    """Return the warning for a certificate that has expired or soon will. Raises OSError and ValueError."""
    begin, end = validity(path, etcd, now)
    if end - now > min(EXPIRY_WARNING, (end - begin) / 3):
        return None
    if in_container():
        fix = "the container's log shows why it was not renewed"
    elif renewal_units(etcd):
        fix = ""
    elif is_enrolled(etcd):
        fix = POD_FIX
    elif os.access(path.with_name("joined.json"), os.F_OK):  # `site join` never replaces a file that was copied
        steps = "run 'bgplb pki renew' and 'bgplb site apply site.yaml' in that file's folder"
        fix = f"a site file's host is not renewed automatically: {steps}, then 'bgplb site join' on the host"
    elif path == etcd.ca:
        fix = "a CA is not renewed on this host: extend it with 'bgplb pki renew' where its key is, and copy it here"
    else:
        fix = "issue a new one, as with 'bgplb pki renew', and copy it over the old one"
    urgent, expires = end - now <= min(EXPIRY_URGENT, (end - begin) / 6), "expires" if now < end else "expired"
    return WarningKind.CERTIFICATE.report(path, urgent=urgent, fix=fix, expires=expires, date=end.date())


def renewal_units(etcd: Etcd) -> tuple[str, ...]:
    """Return the systemd units that renew certificates on this host, judging by the files beside its own."""
    if etcd.cert is None:
        return ()
    if os.access(etcd.cert.with_name("join"), os.F_OK):
        return "bgplb-renew.timer", "bgplb-join.socket"
    return ("bgplb-renew.timer",) if os.access(etcd.cert.with_name("membership.yaml"), os.F_OK) else ()


DELAYED = "Delayed"
"""The condition in which the enroller tells a node why its request is still pending."""
POD_FIX = "see the logs of the enroller and of that node's enrolment pod, and check the node's clock"


def is_enrolled(etcd: Etcd) -> bool:
    """Whether it is a login from the join endpoint or an enroller. Its holder renews it, and gets the CA with it."""
    if (cert := etcd.cert) is None:
        return False
    try:
        begin, end = validity(cert, etcd, EARLIEST)
        is_requested = cert.name == "etcd.pem" and end - begin == REQUESTED_LIFETIME + SKEW
        return is_requested or _has_key_id(atomic_file.read(cert))
    except OSError, ValueError:  # connecting reports it
        return False


@lru_cache(maxsize=4)
def _has_key_id(pem: bytes) -> bool:
    """Only the endpoint's etcd users have a suffix. No host's name may contain its underscore."""
    from cryptography.x509 import load_pem_x509_certificate  # only when TLS is used

    names = (str(each.value) for each in load_pem_x509_certificate(pem).subject)
    return any(name.startswith(NAME_PREFIX) and "_" in name for name in names)


OVERDUE = timedelta(hours=36)
BOOT_GRACE_S = 900.0
"""A host gets this much time to renew after it, or the server, was off."""
_NOT_RENEWED = WarningKind.RENEWAL_FAILING, WarningKind.RENEWAL_OVERDUE
_CONTAINER_FIX = "the container's log shows why"
_POD_CLOCK_FIX = "start a time service on the host that is wrong; the enrolment pod compares them every day"


def _state(etcd: Etcd) -> RenewalState:
    """Return the outcome of the last renewal, unless the certificate was replaced without a record."""
    if etcd.cert is None:
        return RenewalState()
    state = RenewalState.read(etcd.cert.parent)
    with suppress(OSError, ValueError):  # connecting reports it
        if state.certificate_ends_s and state.certificate_ends_s != expiry_s(etcd.cert, etcd):
            return RenewalState()
    return state


def server_time(etcd: Etcd, now: datetime) -> datetime:
    """Correct `now`, in whole days, to the clock by which etcd judges this host's certificate.

    A slow clock is left alone. It may have been set since, as after a boot, and all would then seem to have expired.
    """
    ahead_days = _state(etcd).clock_ahead_days
    with suppress(OverflowError):
        return now - timedelta(days=max(ahead_days, 0))
    return now


def renewal_warnings(etcd: Etcd, now: datetime, uptime_s: float) -> Iterator[HostWarning]:
    """Yield the warnings at the `server_time` `now`. A renewal that never runs, or crashes, shows as overdue."""
    if etcd.cert is None:
        return
    state, in_pod = _state(etcd), not renewal_units(etcd)
    if state.clock_ahead_days:
        direction = "ahead of" if state.clock_ahead_days > 0 else "behind"
        yield WarningKind.CLOCK.report(fix=_POD_CLOCK_FIX if in_pod else "", direction=direction)
    due = _due_time(etcd.cert, etcd)
    overdue_since = due if due and now - due >= OVERDUE and uptime_s >= BOOT_GRACE_S else None
    is_from_last_boot = uptime_s < min(BOOT_GRACE_S, now.timestamp() - state.failed_at_s)
    if state.error and not is_from_last_boot and (overdue_since or state.failing_s >= LASTING_S):
        yield WarningKind.RENEWAL_FAILING.report(fix=POD_FIX if in_pod else "", error=state.error)
    elif overdue_since:
        fix = _CONTAINER_FIX if in_container() else POD_FIX if in_pod else ""
        yield WarningKind.RENEWAL_OVERDUE.report(fix=fix, date=overdue_since.date())


class OutageFilter:
    """Holds back a renewal warning that began while etcd was unreachable, until renewal has had time to retry.

    Otherwise a daemon would register with it when the server returns. A warning that was reported before stays.
    """

    def __init__(self, ask_etcd: Callable[[], Awaitable[object]], uptime_s: Callable[[], float]) -> None:
        self._ask_etcd, self._uptime_s = ask_etcd, uptime_s
        self._unreachable_s = -math.inf
        self._is_reported = False

    async def apply(self, warnings: list[HostWarning]) -> list[HostWarning]:
        """Return the warnings to report. etcd is asked only while one is held back or new."""
        others = [each for each in warnings if f"{each.kind}/{each.subject}" not in _NOT_RENEWED]
        if others == warnings:
            self._is_reported = False
        elif not self._is_reported:
            try:
                await self._ask_etcd()
            except Unavailable:
                self._unreachable_s = self._uptime_s()
            except StoreError:
                pass  # a refusal is an answer
            self._is_reported = self._uptime_s() - self._unreachable_s >= BOOT_GRACE_S
        # An expired certificate makes etcd unreachable too, and then the warning names the cause.
        is_ending = any(each.kind == WarningKind.CERTIFICATE and each.urgent for each in others)
        return warnings if self._is_reported or is_ending else others


def renews_itself(etcd: Etcd) -> bool:
    """Whether bgplb renews this login's certificate."""
    return etcd.cert is not None and _due_time(etcd.cert, etcd) is not None


def _due_time(cert: Path, etcd: Etcd) -> datetime | None:
    """Return when bgplb should renew the certificate, or None if that is left to the operator."""
    try:
        begin, end = validity(cert, etcd, EARLIEST)
    except OSError, ValueError:  # connecting reports it
        return None
    if os.access(cert.with_name("join"), os.F_OK):
        return due_time(begin, end, FOLDER_LIFETIME)
    return due_time(begin, end) if is_enrolled(etcd) or renewal_units(etcd) else None
