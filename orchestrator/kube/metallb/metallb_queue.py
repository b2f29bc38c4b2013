"""Writes MetalLB's IPAddressPools from a separate work queue, so that a failing webhook delays no status update."""

from collections.abc import Callable, Iterable, Iterator

from fsm.ports import Clock
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.workqueue import WorkItem, WorkQueue
from orchestrator.kube.status.patches import Write
from orchestrator.kube.status.pools import RESERVED_SUFFIX

KIND = "IPAddressPool"
_OUTDATED_CACHE = (404, 409)


class MetalLBQueue:
    """A work queue that sends only the API writes to MetalLB's IPAddressPools, and records their errors."""

    def __init__(
        self,
        api: Api,
        plan: Callable[[WorkItem], Iterable[Write]],
        on_response: Callable[[Write, bytes | ApiError], None],
        clock: Clock,
        wall_ms: Callable[[], int],
        log: Callable[..., None],
    ) -> None:
        self._plan, self._forward_response = plan, on_response
        self._failed: dict[str, tuple[Write, str]] = {}
        self.queue = WorkQueue(api, self._own_writes, self._on_response, clock, wall_ms, log)

    def errors(self) -> dict[str, str]:
        """The error of each EIPPool whose IPAddressPool cannot be written, by pool name."""
        return {name.removesuffix(RESERVED_SUFFIX): error for name, (_, error) in self._failed.items()}

    def other_writes(self, subject: WorkItem) -> Iterator[Write]:
        """Yield the API writes that an EIPPool needs, except those to MetalLB's IPAddressPools, which are queued."""
        writes = list(self._plan(subject))
        names = (subject[1], subject[1] + RESERVED_SUFFIX)
        if obsolete := [name for name in names if name in self._failed and self._failed[name][0] not in writes]:
            for name in obsolete:
                del self._failed[name]
            writes = list(self._plan(subject))  # the status no longer shows the error
        for write in writes:
            if write.resource.kind != KIND:
                yield write
            elif write.name not in self._failed:  # a failed write keeps its back-off
                self.queue.add(subject, 0.0)

    def _own_writes(self, subject: WorkItem) -> Iterator[Write]:
        return (write for write in self._plan(subject) if write.resource.kind == KIND)

    def _on_response(self, write: Write, response: bytes | ApiError) -> None:
        if isinstance(response, ApiError) and response.code not in _OUTDATED_CACHE:
            self._failed[write.name] = write, str(response)
        else:
            self._failed.pop(write.name, None)
        self._forward_response(write, response)
