"""Schedules tests across workers: those that mostly wait run in parallel, and labs run alone."""

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling
from xdist.workermanage import WorkerController

from tests.support.runners.tiers import FIRST_TIER_LAB

SCHEDULED_PER_TEST = tuple(
    f"tests/{folder}/" for folder in ("agents", "contract/bird", "contract/kernel", "fsm", "leader", "sim", "wiring")
)
"""Folders with independent tests. Other files stay on one worker, since their tests may share a server."""


SCHEDULED_EARLY = (
    # Each of these keeps one processor busy for minutes, in a guest kernel.
    "tests/e2e/send_egress/test_connection_survival.py",
    "tests/e2e/send_egress/test_failover.py",
    # The tests of each folder share servers or builds.
    "tests/contract/kubernetes/",
    "tests/packages/",
    "tests/contract/vm/",
    # These wait for timers. At the end of a run they would leave the processors idle.
    FIRST_TIER_LAB,
    "tests/contract/bird/test_gateway.py",
    "tests/contract/store/test_store.py",
)
"""Each of these goes to one worker as a whole, at the start of the run, so that CPU-bound tests run beside it."""


def is_exclusive(nodeid: str) -> bool:
    """Whether a test runs last and alone. Labs do, because they count packets; that of `make test` tolerates load."""
    return nodeid.startswith("tests/lab/test_lab_") and nodeid != FIRST_TIER_LAB


class TierScheduler(LoadScopeScheduling):
    """Assigns tests in collection order. Exclusive tests run last on one worker, after the others have finished."""

    def __init__(self, config: pytest.Config, log: Producer | None = None) -> None:
        super().__init__(config, log)
        config.option.loadscopereorder = False  # the default would run the largest files first

    def _split_scope(self, nodeid: str) -> str:
        if scope := next((each for each in SCHEDULED_EARLY if nodeid.startswith(each)), None):
            return scope
        return nodeid if nodeid.startswith(SCHEDULED_PER_TEST) else nodeid.split("::", 1)[0]

    def _assign_work_unit(self, node: WorkerController) -> None:
        if is_exclusive(next(iter(self.workqueue))) and len(self.nodes) > 1:
            # The first worker waits until the others have finished their queues.
            if node is not self.nodes[0]:
                node.shutdown()
            return
        super()._assign_work_unit(node)

    def remove_node(self, node: WorkerController) -> str | None:
        crashed = super().remove_node(node)
        for left in self.nodes:
            self._reschedule(left)
        return crashed
