"""The leader's working copy of the claims. The Kubernetes controller edits it, and the reconcile loop stores it."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from zlib import crc32

from fsm.records.claims import Claim, ClaimBucket

BUCKETS = 128
"""Part of the stored format. With 5,000 Services, one change rewrites about 10 KiB."""


def bucket_of(owner: str) -> str:
    return str(crc32(owner.encode()) % BUCKETS)


class ClaimBook:
    """Claims by owner. `on_change` is called after each edit."""

    def __init__(self, on_change: Callable[[], None] = lambda: None) -> None:
        self._on_change = on_change
        self._buckets: dict[str, dict[str, Claim]] = defaultdict(dict)
        self._dirty: set[str] = set()
        self.vanished: dict[str, Claim] = {}
        self.releases: dict[str, str] = {}
        """By request ID, the owners whose release the leader has decided, but not yet seen committed."""
        self.revision = 0
        """Advances whenever `vanished` changes."""
        self.loads = 0
        self.is_open = True

    def load(self, stored: Mapping[str, ClaimBucket]) -> None:
        self._buckets = defaultdict(dict, {name: dict(bucket.claims) for name, bucket in stored.items()})
        self.vanished = {owner: claim for owner, claim in self.items() if claim.vanished_ms}
        self._dirty.clear()
        self.revision += 1
        self.loads += 1
        self.is_open = True

    def close(self) -> None:
        """Mark the copy as outdated until the next `load`, because another leader may change the claims."""
        self.is_open = False

    @property
    def is_empty(self) -> bool:
        return self.is_open and not any(self._buckets.values())

    def items(self) -> list[tuple[str, Claim]]:
        return [item for bucket in self._buckets.values() for item in bucket.items()]

    def get(self, owner: str) -> Claim | None:
        return self._buckets[bucket_of(owner)].get(owner)

    def put(self, owner: str, claim: Claim | None) -> None:
        """Set the owner's claim, or with None end it."""
        bucket = self._buckets[name := bucket_of(owner)]
        if bucket.get(owner) == claim:
            return
        if claim is None:
            del bucket[owner]
        else:
            bucket[owner] = claim
        if claim is not None and claim.vanished_ms:
            self.vanished[owner] = claim
            self.revision += 1
        elif self.vanished.pop(owner, None):
            self.revision += 1
        self._dirty.add(name)
        self._on_change()

    def bucket_without(self, owner: str) -> ClaimBucket | None:
        """Return the owner's bucket as it is to be stored once its claim has ended; None if that leaves it empty."""
        others = {other: claim for other, claim in self._buckets[bucket_of(owner)].items() if other != owner}
        return ClaimBucket(others) if others else None

    def unsaved(self, stored: Mapping[str, ClaimBucket]) -> Iterator[tuple[str, ClaimBucket | None]]:
        """Yield the edited buckets that differ from `stored`, with None for an empty one."""
        for name in sorted(self._dirty):
            bucket = ClaimBucket(dict(self._buckets[name])) if self._buckets[name] else None
            if bucket == stored.get(name):
                self._dirty.remove(name)
            else:
                yield name, bucket
