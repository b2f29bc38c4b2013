"""Makes and merges snapshots of the shared files, without I/O.

A snapshot lists the changes that it includes, so its age does not depend on etcd's revisions, which a restore resets.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import Any

import msgspec

from orchestrator.intent.shared import RECORDS, ChangeId, SharedFile, Snapshot
from orchestrator.site.join.records import FILE

REGISTRY = f"{RECORDS}/{FILE}"
MAX_HISTORY = 1000
"""A change that is older than this many counts as included."""


def changed(before: Snapshot, contents: Mapping[str, bytes]) -> Snapshot:
    """Return the successor of `before` that has exactly these files, or `before` itself if it has them."""
    kept = {path: file for path, file in before.files.items() if contents.get(path) == file.data}
    if len(kept) == len(contents) == len(before.files):
        return before
    digest = sha256(msgspec.msgpack.encode((before.history, sorted(contents.items())))).hexdigest()[:12]
    change = (before.history[-1][0] + 1 if before.history else 1, digest)
    files = {path: kept.get(path) or SharedFile(data, change) for path, data in contents.items()}
    return Snapshot(files, (*before.history, change)[-MAX_HISTORY:])


def _includes(snapshot: Snapshot, change: ChangeId) -> bool:
    return (len(snapshot.history) == MAX_HISTORY and change < snapshot.history[0]) or change in snapshot.history


def merged(ours: Snapshot, theirs: Snapshot) -> tuple[Snapshot, dict[str, bytes]]:
    """Return a snapshot with the changes of both, and those of our files that lost against a concurrent change.

    Usually one includes the other. Both have changes of their own only if etcd was set back and then written to.
    """
    for newer, older in ((theirs, ours), (ours, theirs)):
        if not older.history or _includes(newer, older.history[-1]):
            return newer, {}
    our_news, their_news = _unknown_to(theirs, ours), _unknown_to(ours, theirs)
    files = {path: file for path, file in theirs.files.items() if path in ours.files} | our_news | their_news
    lost = {path: file.data for path, file in our_news.items() if file.data != files[path].data}
    history = sorted({*ours.history, *theirs.history})
    change = (history[-1][0] + 1, sha256(msgspec.msgpack.encode(history)).hexdigest()[:12])
    if REGISTRY in lost:
        files[REGISTRY] = SharedFile(united_records(lost.pop(REGISTRY), files[REGISTRY].data), change)
    return Snapshot(files, (*history, change)[-MAX_HISTORY:]), lost


def _unknown_to(reader: Snapshot, source: Snapshot) -> dict[str, SharedFile]:
    return {path: file for path, file in source.files.items() if not _includes(reader, file.change)}


def united_records(ours: bytes, theirs: bytes) -> bytes:
    """Merge two valid registries so that every revocation, and every use of a token, stays in force."""
    sides = [msgspec.json.decode(each) for each in (ours, theirs)]
    revoked = {key for side in sides for key in side.get("revoked", ())}
    for side in sides:  # a removed gateway must not displace a later one of its name
        side["gateways"] = {name: each for name, each in side.get("gateways", {}).items() if each["key"] not in revoked}
    return msgspec.json.format(msgspec.json.encode(_union(*sides))) + b"\n"


def _union(ours: Any, theirs: Any) -> Any:
    match ours, theirs:
        case dict(), dict():
            return ours | {key: _union(ours.get(key), value) for key, value in theirs.items()}
        case list(), list():
            return theirs + [each for each in ours if each not in theirs]
    return ours if ours is True or theirs is None else theirs
