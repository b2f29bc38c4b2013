"""An informer: caches all Kubernetes objects of one kind with a paginated list followed by a resumable watch.

Oversized objects are skipped, to limit the time spent parsing any object that a cluster user creates.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Generic, NoReturn, Protocol, TypeVar

import msgspec

from fsm.ports import Clock
from orchestrator.kube.client import Api, ApiError, ErrorBody, TooLarge
from orchestrator.kube.resources import Head, Resource

PAGE = 250
"""Objects per list page. Decoding a page blocks the event loop for a few milliseconds."""
PAGE_BYTES = 2**21
"""The maximum size of a page. A larger one is requested again with fewer objects."""
TOLD_AT_ONCE = 50
"""Objects processed before yielding to the event loop."""
LARGEST = 2**18
"""The size limit of an object in bytes, about 100 times a typical Service. The API server allows megabytes."""
DEEPEST = 12_000
"""The recursion limit for decoding JSON. The API server allows 10,000 levels of nesting, Python by default 1,000."""
DOUBT_S = 60.0
"""The minimum interval between relists caused by a skipped watch event, which may have been a deletion."""
QUIET_S = 90.0
"""The idle timeout of a watch. The server sends a bookmark every minute."""
LIFETIME_S = 600
FIRST_WAIT_S, LONGEST_WAIT_S = 0.2, 2.0
ABSENT_WAIT_S = 60.0
"""The retry interval for a kind that is not installed."""
TOO_OLD = (410, 504)
"""HTTP statuses for a resourceVersion that has expired or is ahead of the server."""


class HasMetadata(Protocol):
    """Any Kubernetes object."""

    @property
    def metadata(self) -> Head:
        """The object's name, namespace and version."""


T = TypeVar("T", bound=HasMetadata)
Key = tuple[str, str]
"""(namespace, name)"""


class _ListHead(msgspec.Struct, rename="camel"):
    resource_version: str = ""
    continue_: str = msgspec.field(name="continue", default="")


class _List(msgspec.Struct):
    metadata: _ListHead
    items: list[msgspec.Raw] = []


class _Frame(msgspec.Struct):
    type: str
    object: msgspec.Raw


class _Bookmark(msgspec.Struct):
    metadata: Head = Head()


@contextmanager
def deep() -> Iterator[None]:
    """Temporarily raise the recursion limit, so that one tenant's deeply nested object cannot break a list or watch."""
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(DEEPEST)
    try:
        yield
    finally:
        sys.setrecursionlimit(before)


class Lines:
    """Splits a byte stream into lines, dropping lines longer than `LARGEST`."""

    def __init__(self) -> None:
        self._partial: list[bytes] = []
        self._size = 0
        self.lost = False
        """Whether any line was dropped."""

    def take(self, piece: bytes) -> Iterator[bytes]:
        """Consume a chunk and yield the lines that it completes."""
        *ends, rest = piece.split(b"\n")
        for end in ends:
            if self._size + len(end) <= LARGEST:
                yield b"".join((*self._partial, end))
            else:
                self.lost = True
            self._partial, self._size = [], 0
        self._size += len(rest)
        if self._size <= LARGEST:
            self._partial.append(rest)
        else:
            self._partial.clear()


class Followed(Generic[T]):
    """An informer: a cache of one kind's objects, kept current by list and watch."""

    def __init__(
        self,
        api: Api,
        resource: Resource,
        read: Callable[[bytes | msgspec.Raw], T],
        clock: Clock,
        changed: Callable[[T | None, T | None], None],
        *,
        selector: str = "",
        labels: str = "",
        quiet_s: float = QUIET_S,
    ) -> None:
        """Set up an informer for `resource` that calls `changed(old, new)` for each added, modified or deleted object.

        `read` decodes an object or raises msgspec.MsgspecError. `selector` is a field selector, and `labels` a label
        selector.
        """
        self.resource = resource
        self._api, self._clock, self._changed, self._quiet_s = api, clock, changed, quiet_s
        self._selector = {key: text for key, text in (("fieldSelector", selector), ("labelSelector", labels)) if text}
        self._read = read
        self.objects: dict[Key, T] = {}
        self.known = False
        """Whether the initial list has completed."""
        self.synced = False
        """Whether `changed` has been called for every object of the initial list."""
        self.absent = False
        """Whether the server does not know the kind."""
        self.trouble = ""
        """The current list or watch error; empty if there is none."""
        self.forbidden = False
        """Whether that error is a missing permission."""
        self.lists = 0
        self._listed_s = float("-inf")
        self._version = ""

    def get(self, name: str, namespace: str = "") -> T | None:
        """The cached object with this name, or None."""
        return self.objects.get((namespace or self.resource.namespace, name))

    def learn(self, data: bytes) -> None:
        """Cache the object returned by one of our writes, without waiting for its watch event."""
        self._put(data)

    async def run(self) -> NoReturn:
        """List and watch until cancelled, retrying API errors with back-off."""
        wait_s = 0.0
        while True:
            try:
                if not self._version:
                    await self.read()
                self.trouble, self.forbidden, wait_s = "", False, 0.0
                await self._watch()
                await self._clock.sleep(FIRST_WAIT_S)  # avoid a busy loop if the server closes watches at once
            except ApiError as error:
                if error.code in TOO_OLD:
                    self._version = ""
                if error.code == 404:
                    self.absent = True  # only a successful list clears this; an outage does not
                    await self._replace_cache({}, "")
                self.trouble, self.forbidden = str(error), error.code == 403
                wait_s = min(max(wait_s * 2, FIRST_WAIT_S), LONGEST_WAIT_S)
                await self._clock.sleep(ABSENT_WAIT_S if error.code == 404 else max(wait_s, error.retry_after_s))

    async def read(self) -> None:
        """List all objects and replace the cache, treating missing objects as deleted. Raises ApiError."""
        self.lists += 1
        self._listed_s = self._clock.now()
        found: dict[Key, T] = {}
        query, limit = dict(self._selector), PAGE
        while True:
            try:
                bound = PAGE_BYTES if limit > 1 else None
                data = await self._api.call("GET", self.resource.path, query | {"limit": str(limit)}, most=bound)
            except TooLarge:
                limit = max(1, limit // 4)
                continue
            try:
                with deep():
                    page = msgspec.json.decode(data, type=_List)
            except msgspec.MsgspecError as error:
                raise ApiError(0, f"{self.resource.path}: invalid list response: {error}") from None
            for item in page.items:
                if (each := self._decode(item)) is not None:
                    found[each.metadata.namespace, each.metadata.name] = each
            if not page.metadata.continue_:
                self.absent = False
                await self._replace_cache(found, page.metadata.resource_version)
                return
            query["continue"] = page.metadata.continue_

    async def _replace_cache(self, found: dict[Key, T], version: str) -> None:
        before, self.objects = self.objects, found
        self._version, self.known = version, True
        for count, key in enumerate([*before, *(key for key in found if key not in before)]):
            if before.get(key) != (now := self.objects.get(key)):  # a write may have updated it since the list
                self._changed(before.get(key), now)
            if count % TOLD_AT_ONCE == TOLD_AT_ONCE - 1:
                await self._clock.sleep(0)
        self.synced = True

    async def _watch(self) -> None:
        """Apply Kubernetes watch events to the cache until the stream ends or an oversized event forces a relist."""
        query = {
            "watch": "true",
            "allowWatchBookmarks": "true",
            "timeoutSeconds": str(LIFETIME_S),
            "resourceVersion": self._version,
            **self._selector,
        }
        lines = Lines()
        async with self._api.open("GET", self.resource.path, query, quiet_s=self._quiet_s) as response:
            async for chunk in response:
                for line in lines.take(chunk):
                    self._on_event(line)
                if lines.lost and self._clock.now() - self._listed_s > DOUBT_S:
                    self._version = ""
                    return

    def _on_event(self, line: bytes) -> None:
        try:
            with deep():
                frame = msgspec.json.decode(line, type=_Frame)
                version = msgspec.json.decode(frame.object, type=_Bookmark).metadata.resource_version
            if frame.type == "ERROR":
                status = msgspec.json.decode(frame.object, type=ErrorBody)
                raise ApiError(status.code, status.message)
        except msgspec.MsgspecError as error:
            raise ApiError(0, f"{self.resource.path}: invalid watch event: {error}") from None
        if frame.type == "DELETED":
            gone = self._decode(frame.object)
            before = self.objects.pop((gone.metadata.namespace, gone.metadata.name), None) if gone is not None else None
            if before is not None:
                self._changed(before, None)
        elif frame.type != "BOOKMARK":
            self._put(frame.object)
        self._version = version

    def _put(self, data: bytes | msgspec.Raw) -> None:
        """Cache the Kubernetes object in `data`, unless its resourceVersion or a later one is already cached."""
        found = self._decode(data)
        if found is None:
            return
        key = (found.metadata.namespace, found.metadata.name)
        before = self.objects.get(key)
        if (
            before is not None
            and before.metadata.uid == found.metadata.uid
            and _resource_version(found) <= _resource_version(before)
        ):
            return
        self.objects[key] = found
        self._changed(before, found)

    def _decode(self, data: bytes | msgspec.Raw) -> T | None:
        """Decode an object; returns None if it is oversized or malformed, so that it does not block the others."""
        try:
            with deep():
                return self._read(data) if len(data) <= LARGEST else None
        except msgspec.MsgspecError as error:
            self.trouble = f"{self.resource.path}: skipped an invalid object: {error}"
            return None


def _resource_version(found: HasMetadata) -> int:
    """The resourceVersion as an integer. A non-numeric version cannot be compared and counts as newest."""
    version = found.metadata.resource_version
    return int(version) if version.isdigit() else 2**63
