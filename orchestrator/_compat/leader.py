"""Released names of the leader's loop and of its work items."""

from collections.abc import Callable

from orchestrator.store.cache import Job

ASKED, BASES, EVERY, LOOK, PERIODIC = Job.REQUESTS, Job.CONFIG, Job.ALL_POOLS, Job.HEALTH, Job.PERIODIC
Log = Callable[..., None]
