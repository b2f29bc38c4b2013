"""Caches all Kubernetes objects of one kind with a paginated list and a resumable watch, or lists them only once.

It reads objects of any size. The API server limits that, by default to 1.5 MiB, and tells whoever sends a larger one.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from math import ceil, inf
from typing import NoReturn, Protocol

import msgspec

from dataplane import nesting
from dataplane.watchdog.waits import may_wait
from fsm.backoff import Backoff
from fsm.ports import Clock
from orchestrator.kube.api.client import Api, ApiError, ErrorBody, TooLarge
from orchestrator.kube.api.resources import BasicMetadata, Resource
from orchestrator.tasks.main_loops import main_loop
from orchestrator.tasks.tasks import let_others_run

PAGE_SIZE = 250
"""Objects per list page. Decoding a page blocks the event loop for a few milliseconds."""
PAGE_BYTES = 2**21
"""The maximum size of a page. A larger one is requested again with fewer objects."""
NOTIFY_BATCH_SIZE = 50
"""Objects processed before yielding to the event loop."""
IDLE_TIMEOUT_S = 45.0
"""The idle timeout of a watch, which detects a server that was lost without closing its connections."""
WATCH_TIMEOUT_S = 40
"""When the server is asked to end a watch. An idle one shows no earlier sign of life."""
BACKOFF_S = Backoff(0.2, 2.0)
ABSENT_RETRY_S = 45.0
"""The longest retry interval for a kind that is not installed. It starts short, as a new cluster soon gets its CRDs."""
EXPIRED_STATUSES = (410, 504)
"""HTTP statuses for a resourceVersion that has expired or is ahead of the server."""


class HasMetadata(Protocol):
    """Any Kubernetes object."""

    @property
    def metadata(self) -> BasicMetadata:
        """The object's name, namespace and version."""


ObjectKey = tuple[str, str]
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
    metadata: BasicMetadata = BasicMetadata()


class LineSplitter:
    """Splits a byte stream into lines."""

    def __init__(self) -> None:
        self._partial: list[bytes] = []

    def feed(self, chunk: bytes) -> Iterator[bytes]:
        """Consume a chunk and yield the lines that it completes."""
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            yield b"".join((*self._partial, end))
            self._partial = []
        self._partial.append(rest)


class Informer[T: HasMetadata]:
    """An informer: a cache of one kind's objects, kept current by list and watch."""

    def __init__(
        self,
        api: Api,
        resource: Resource,
        read: Callable[[bytes | msgspec.Raw], T],
        clock: Clock,
        on_change: Callable[[T | None, T | None], None],
        *,
        selector: str = "",
        labels: str = "",
        idle_timeout_s: float = IDLE_TIMEOUT_S,
    ) -> None:
        """`on_change(old, new)` is called for each added, modified or deleted object.

        `read` decodes an object or raises msgspec.MsgspecError. `selector` is a field selector, and `labels` a label
        selector.
        """
        self.resource = resource
        self._api, self._clock, self._on_change, self._idle_timeout_s = api, clock, on_change, idle_timeout_s
        self._selector = {key: text for key, text in (("fieldSelector", selector), ("labelSelector", labels)) if text}
        self._read = read
        self.objects: dict[ObjectKey, T] = {}
        self.skipped: set[ObjectKey] = set()
        """The malformed objects of the last list. They exist, but `objects` has at most their last readable form."""
        self.listed = False
        """Whether the initial list has completed."""
        self.synced = False
        """Whether `on_change` has been called for every object of the initial list."""
        self.absent = False
        """Whether the server does not know the kind."""
        self.error = ""
        """The current list or watch error; empty if there is none."""
        self.forbidden = False
        """Whether that error is a missing permission."""
        self.replacing = False
        """Whether `on_change` is being called for a list. A missing object then need not have been deleted."""
        self.lists = self.replacements = 0
        self._version = ""
        self._schedule = WatchSchedule(WATCH_TIMEOUT_S)

    @property
    def is_current(self) -> bool:
        """Whether the cache follows the server, as far as is known."""
        return self.synced and not self.replacing and not self._schedule.interrupted

    def get(self, name: str, namespace: str = "") -> T | None:
        return self.objects.get((namespace or self.resource.namespace, name))

    def update(self, data: bytes) -> None:
        """Cache the object returned by one of our writes, without waiting for its watch event.

        A response that the watch has overtaken is dropped, because the object may have been deleted since.
        """
        self._put(data, int(self._version) if self._version.isdigit() else -1)

    @main_loop()
    async def run(self) -> NoReturn:
        """List and watch until cancelled, retrying API errors with back-off."""
        wait_s = absent_s = 0.0
        while True:
            try:
                if not self._version or self._schedule.needs_list:
                    await self.relist()
                self.error, self.forbidden, wait_s, absent_s = "", False, 0.0, 0.0
                await self._watch()
                await self._clock.sleep(BACKOFF_S.first)  # avoid a busy loop if the server closes watches at once
            except ApiError as error:
                self._schedule.failed()
                if error.code in EXPIRED_STATUSES:
                    self._version = ""
                if error.code == 404:
                    self.absent = True  # only a successful list clears this; an outage does not
                    await self._replace_cache({}, "")
                self.error, self.forbidden = str(error), error.code == 403
                wait_s = BACKOFF_S.after(wait_s)
                absent_s = min(max(absent_s * 1.25, 1.0), ABSENT_RETRY_S) if error.code == 404 else 0.0
                with may_wait(pause_s := absent_s or max(wait_s, error.retry_after_s)):
                    await self._clock.sleep(pause_s)

    async def relist(self) -> None:
        """List all objects and replace the cache, treating missing objects as deleted. Raises ApiError."""
        self.lists += 1
        objects: dict[ObjectKey, T] = {}
        skipped: set[ObjectKey] = set()
        query, limit = dict(self._selector), PAGE_SIZE
        while True:
            try:
                bound = PAGE_BYTES if limit > 1 else None
                data = await self._api.call("GET", self.resource.path, query | {"limit": str(limit)}, max_bytes=bound)
            except TooLarge:
                limit = max(1, limit // 4)
                continue
            try:
                page = msgspec.json.decode(data, type=_List)
            except msgspec.MsgspecError as error:
                raise ApiError(0, f"{self.resource.path}: invalid list response: {error}") from None
            for item in page.items:
                if (obj := self._decode(item)) is not None:
                    cached = self.objects.get(key := (obj.metadata.namespace, obj.metadata.name), obj)
                    objects[key] = cached if cached == obj else obj  # a relist must not double the cache's memory
                else:
                    with suppress(msgspec.MsgspecError):
                        head = msgspec.json.decode(item, type=_Bookmark).metadata
                        skipped.add((head.namespace, head.name))
            if not page.metadata.continue_:
                self.absent, self.skipped = False, skipped
                objects |= {key: self.objects[key] for key in skipped if key in self.objects}
                self._schedule.listed(self._clock.now())
                await self._replace_cache(objects, page.metadata.resource_version)
                return
            query["continue"] = page.metadata.continue_

    async def _replace_cache(self, objects: dict[ObjectKey, T], version: str) -> None:
        old, self.objects = self.objects, objects
        self._version, self.listed, self.replacing = version, True, True
        for count, key in enumerate([*old, *(key for key in objects if key not in old)]):
            if old.get(key) != (new := self.objects.get(key)):  # a write may have updated it since the list
                self._on_change(old.get(key), new)
            if count % NOTIFY_BATCH_SIZE == NOTIFY_BATCH_SIZE - 1:
                await let_others_run(self._clock)
        self.synced, self.replacing = True, False
        self.replacements += 1

    async def _watch(self) -> None:
        """Apply Kubernetes watch events to the cache until the stream ends."""
        query = {
            "watch": "true",
            "allowWatchBookmarks": "true",
            "timeoutSeconds": str(self._schedule.start(self._clock.now())),
            "resourceVersion": self._version,
            **self._selector,
        }
        lines = LineSplitter()
        async with self._api.open("GET", self.resource.path, query, idle_timeout_s=self._idle_timeout_s) as response:
            try:
                async for chunk in response:
                    for line in lines.feed(chunk):
                        self._on_event(line)
            finally:
                self._schedule.ended(self._clock.now())

    def _on_event(self, line: bytes) -> None:
        try:
            frame = msgspec.json.decode(nesting.pruned(line), type=_Frame)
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
                self._on_change(before, None)
        elif frame.type != "BOOKMARK":
            self._put(frame.object)
        self._version = version

    def _put(self, data: bytes | msgspec.Raw, newer_than: int = -1) -> None:
        """Cache the Kubernetes object in `data`, unless its resourceVersion or a later one is already cached."""
        obj = self._decode(data)
        if obj is None or _resource_version(obj) <= newer_than:
            return
        key = (obj.metadata.namespace, obj.metadata.name)
        old = self.objects.get(key)
        if old and old.metadata.uid == obj.metadata.uid and _resource_version(obj) <= _resource_version(old):
            return
        self.objects[key] = obj
        self._on_change(old, obj)

    def _decode(self, data: bytes | msgspec.Raw) -> T | None:
        """Decode an object; returns None if it is malformed, so that it does not block the others."""
        try:
            return self._read(data)
        except msgspec.MsgspecError as error:
            self.error = f"{self.resource.path}: skipped an invalid object: {error}"
            return None


def _resource_version(obj: HasMetadata) -> int:
    """The resourceVersion as an integer. A non-numeric version cannot be compared and counts as newest."""
    version = obj.metadata.resource_version
    return int(version) if version.isdigit() else 2**63


CATCH_UP_S = 1
"""The length of the watch between an interruption and the list."""
MIN_LIST_INTERVAL_S = 5.0
MIN_TIMEOUT_S = 3
EARLY_S, LATE_S = 0.25, 5.0
"""How much earlier or later than expected a watch may end."""


class WatchSchedule:
    """Decides how long an informer's next watch lasts, and when it must list again.

    The schedule of one informer, whose watches last at most `timeout_s`.

    A resourceVersion does not show that the cluster's etcd was restored: the API server accepts a watch from a future
    version, and later uses the same numbers for other changes. But a restore restarts the API server, so the cache is
    trusted only while each watch ends at the requested time. After any other end, a short watch first collects the
    missed events, because a list cannot tell a deleted object from a lost one. A list follows.
    """

    def __init__(self, timeout_s: int) -> None:
        self._timeout_s = self._requested_s = timeout_s
        self.interrupted = False
        self._started_s = self._relisted_s = self._cut_after_s = -inf
        self.needs_list = False

    def start(self, now_s: float) -> int:
        """Note that a watch is being requested, and return its timeout in seconds."""
        self._started_s, self._requested_s = now_s, self._timeout_s
        if self.interrupted:
            self._requested_s = ceil(max(CATCH_UP_S, self._relisted_s + MIN_LIST_INTERVAL_S - now_s))
        return self._requested_s

    def ended(self, now_s: float) -> None:
        """Note the end of a watch that the server had accepted, with or without an error."""
        lasted_s = now_s - self._started_s
        if self.interrupted:
            self.needs_list = now_s >= self._relisted_s + MIN_LIST_INTERVAL_S
        elif -EARLY_S <= lasted_s - self._requested_s <= LATE_S:
            self._cut_after_s = -inf
        else:
            self.interrupted = True
            # A load balancer's idle timeout would otherwise cause a list each time.
            if abs(lasted_s - self._cut_after_s) < 1.0 and lasted_s * 0.8 >= MIN_TIMEOUT_S:
                self._timeout_s = min(self._timeout_s, int(lasted_s * 0.8))
            self._cut_after_s = lasted_s

    def failed(self) -> None:
        """Note that a request or its connection failed."""
        self.interrupted = True

    def listed(self, now_s: float) -> None:
        if self.needs_list:
            self._relisted_s = now_s
        self.interrupted = self.needs_list = False


@dataclass(frozen=True, slots=True)
class Lister:
    """Lists Kubernetes objects once, without watching them.

    Treats a kind that the cluster does not have as empty, and adds it to `missing`.
    """

    api: Api
    clock: Clock
    missing: set[Resource] = field(default_factory=set)

    async def read[T: HasMetadata](
        self, resource: Resource, decode: Callable[[bytes | msgspec.Raw], T], selector: str = "", labels: str = ""
    ) -> list[T]:
        """Return the objects that match the field and label selectors. Raises ApiError."""
        informer = Informer(self.api, resource, decode, self.clock, lambda *_: None, selector=selector, labels=labels)
        try:
            await informer.relist()
        except ApiError as error:
            if error.code != 404:
                raise
            self.missing.add(resource)
        return list(informer.objects.values())
