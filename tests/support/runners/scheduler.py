"""Schedules tests across workers: those that mostly wait run in parallel, and those marked `alone` run last.

The scheduler runs in the main process, which sees no markers. So the first worker writes it each test's unit.
"""

import json
import tempfile
from functools import cached_property
from pathlib import Path

import pytest
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling
from xdist.workermanage import WorkerController

SCHEDULED_PER_TEST = (
    "tests/contract/bird/",
    "tests/contract/daemons/",
    "tests/contract/kernel/",
    "tests/sim/",
    "tests/unit/agent/",
    "tests/unit/edge/",
    "tests/unit/egress/",
    "tests/unit/fsm/",
    "tests/unit/gateway/",
    "tests/unit/leader/",
)
"""Folders with independent tests. Other files stay on one worker, since their tests may share a server."""
EXCLUSIVE = "alone:"
UNITS_FILE = pytest.StashKey[Path]()


def is_exclusive(item: pytest.Item) -> bool:
    """Whether a test runs last and alone. One that is marked `early` tolerates load, unlike the rest of its file."""
    return bool(item.get_closest_marker("alone")) and not item.get_closest_marker("early")


def unit_of(item: pytest.Item) -> str:
    """The name of the tests that go to one worker together."""
    file = item.nodeid.partition("::")[0]
    if early := item.get_closest_marker("early"):
        return early.args[0] if early.args else file
    if is_exclusive(item):
        return EXCLUSIVE + file
    return item.nodeid if file.startswith(SCHEDULED_PER_TEST) else file


def units_file(config: pytest.Config) -> Path:
    """In the main process: the file to which the first worker writes."""
    if UNITS_FILE not in config.stash:
        folder = tempfile.TemporaryDirectory(prefix="bgplb-units-")
        config.add_cleanup(folder.cleanup)
        config.stash[UNITS_FILE] = Path(folder.name, "units.json")
    return config.stash[UNITS_FILE]


def publish_units(config: pytest.Config, items: list[pytest.Item]) -> None:
    """In a worker, before it reports its tests."""
    if config.workerinput["workerid"] == "gw0":
        Path(config.workerinput["units_file"]).write_text(json.dumps({item.nodeid: unit_of(item) for item in items}))


class TierScheduler(LoadScopeScheduling):
    """Assigns tests in collection order. Exclusive tests run last on one worker, after the others have finished."""

    def __init__(self, config: pytest.Config, log: Producer | None = None) -> None:
        super().__init__(config, log)
        config.option.loadscopereorder = False  # the default would run the largest files first

    @cached_property
    def _units(self) -> dict[str, str]:
        return json.loads(units_file(self.config).read_text())

    def _split_scope(self, nodeid: str) -> str:
        return self._units[nodeid]

    def _assign_work_unit(self, node: WorkerController) -> None:
        if next(iter(self.workqueue)).startswith(EXCLUSIVE) and len(self.nodes) > 1:
            # The first worker waits until the others have finished their queues.
            if node is not self.nodes[0]:
                node.shutdown()
            return
        super()._assign_work_unit(node)

    def remove_node(self, node: WorkerController) -> str | None:
        crashed = super().remove_node(node)
        for left in self.nodes:
            self._reschedule(left)
            self._reschedule(left)  # a unit may be one test, and a worker starts that only once it has the next
        return crashed
