"""Reads a lab's status from an orchestrator's admin socket, and waits for it."""

import json
import time

from bgplb_lab import observe

from orchestrator.status.verdict import with_verdict
from tests.support.waiting import until


def read_status(lab):
    return with_verdict(observe.query_orchestrator(lab, {"cmd": "status"}))


def wait_status(lab, what, holds, within_s=90, interval_s=0.3, **options):
    """Return the first status that `holds`. Each new verdict on the way is printed."""
    seen = set()

    def matching():
        status = read_status(lab)
        if (text := f"{status['verdict']['word']} {status['verdict']['reasons']}") not in seen:
            seen.add(text)
            print(text)
        return holds(status) and status

    return until(matching, what, within_s, interval_s, explain=lambda: read_status(lab)["verdict"], **options)


def wait_verdict(lab, word, *texts, owner=None, within_s=90):
    """Return the status once its verdict is `word` and contains `texts`, and its first pool is stable on `owner`."""

    def holds(status):
        if owner and (status["pools"][0]["owner"], status["pools"][0]["state"]) != (owner, "ActiveHealthy"):
            return False
        return status["verdict"]["word"] == word and all(text in json.dumps(status["verdict"]) for text in texts)

    return wait_status(lab, f"{word} with {texts} on {owner or 'any gateway'}", holds, within_s, 0.2, backoff=0)


def seconds_to_verdict(lab, word, *texts):
    began_s = time.monotonic()
    wait_verdict(lab, word, *texts)
    return time.monotonic() - began_s
