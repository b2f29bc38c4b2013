"""Checks that the orchestrator can deliver its notifications."""

import asyncio

from orchestrator.config.sections import Root
from orchestrator.daemon.admin_client import AdminError, CommandRefused, ask
from orchestrator.doctor.finding import Finding, ok, warn
from orchestrator.status.units import count

PART = "notifications"


async def check_notifications(config: Root) -> list[Finding]:
    """Warn of a rejected receivers file and of failing receivers. A site without receivers has no finding."""
    try:
        report = await asyncio.to_thread(ask, config.admin_socket, {"cmd": "notify"})
    except (AdminError, CommandRefused):
        return []  # the check of the daemon reports that it is stopped or outdated
    found = [warn(PART, report["problem"], "correct the file")] if report["problem"] else []
    for each in report["receivers"]:
        if each["error"]:
            text = f"receiver {each['name']}: {each['error']} ({each['queued']} queued, {each['dropped']} dropped)"
            found.append(warn(PART, text, f"correct the cause, then run 'bgplb notify test {each['name']}'"))
    if report["receivers"] and not found:
        return [ok(PART, f"{count(len(report['receivers']), 'receiver')}, no failed delivery")]
    return found
