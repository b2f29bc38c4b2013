"""Decodes store records for display, tolerating corrupt ones."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from orchestrator.store.port import KeyValue
from orchestrator.store.schema.admission import admit, admit_as
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import RecordError, decode


@dataclass(slots=True)
class Reader:
    """Decodes records from a store snapshot and collects decoding errors in `problems`."""

    items: Mapping[str, KeyValue]
    keys: Keys
    problems: list[str] = field(default_factory=list)

    def all[T](self, prefix: str, type_: type[T]) -> dict[str, T]:
        """Return all records under a prefix, keyed and sorted by the rest of their key."""
        records: dict[str, T] = {}
        for key in sorted(key for key in self.items if key.startswith(prefix)):
            record = self.one(key, type_)
            if record is not None:
                records[key[len(prefix) :]] = record
        return records

    def one[T](self, key: str, type_: type[T]) -> T | None:
        """Return the record at `key`, or None if it is missing or invalid."""
        kv = self.items.get(key)
        if kv is None:
            return None
        try:
            record = admit(self.keys.parse(key), key, kv.value)
            return record if isinstance(record, type_) else decode(kv.value, type_, key)
        except (RecordError, ValueError) as error:
            self.problems.append(str(error))
            return None

    def unparsed[T](self, key: str, type_: type[T]) -> T | None:
        """Like `one`, for a key that `Keys.parse` rejects."""
        try:
            return admit_as(type_, key, self.items[key].value) if key in self.items else None
        except RecordError as error:
            self.problems.append(str(error))
            return None
