"""Lists the hosts that are kept out because another one has their identity. No I/O."""

from collections.abc import Iterable, Iterator

from fsm.records.reports import DuplicateReport
from orchestrator.status.records import Reader
from orchestrator.store.schema.admission import admit_as
from orchestrator.store.schema.records import RecordError
from orchestrator.store.session.duplicates import report_key


def duplicate_problems(reader: Reader, agents: Iterable[tuple[str, str]]) -> Iterator[str]:
    """Yield a message for each of `agents` (role, name) under whose name a second host is waiting."""
    for role, name in sorted(agents):
        if (kv := reader.items.get(report_key(reader.keys, role, name))) is None:
            continue
        try:
            copy = admit_as(DuplicateReport, kv.key, kv.value)
        except RecordError as error:
            yield str(error)
            continue
        yield (
            f"{'gateway' if role == 'node' else role} {name} has a duplicate, as after cloning a disk: "
            f"the host {copy.hostname} at {copy.address or 'an unknown address'} has the same identity "
            "and is kept out; run 'bgplb reset' there, and set it up under another name"
        )
