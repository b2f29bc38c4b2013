"""The sites that released versions stored (see record_site.py)."""

import json
from dataclasses import dataclass
from pathlib import Path

from orchestrator.migrations.records import migrated
from orchestrator.store.port import Put
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode

FOLDER = Path(__file__).with_name("sites")


@dataclass(frozen=True)
class StoredSite:
    store: dict[str, str]
    leased: list[str]
    manifests: dict[str, str]
    files: dict[str, str]

    def puts(self, prefix: str = Keys().prefix, *, leased: bool = False) -> list[Put]:
        """The writes that restore the store. Without `leased`, as it is once all daemons have stopped."""
        keys = (key for key in self.store if leased or key not in self.leased)
        return [Put(key.replace(Keys().prefix, prefix), self.store[key].encode()) for key in keys]

    def unpack(self, folder: Path) -> None:
        """Write a state directory for each host, and `manifests`."""
        for name, text in {**self.files, **{f"manifests/{k}": v for k, v in self.manifests.items()}}.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_text(text)


SITES = {path.stem: StoredSite(**json.loads(path.read_text())) for path in sorted(FOLDER.glob("*.json"))}


def restricted(new, old):
    """Return `new` without the fields that `old` lacks. A field that no record has any more must have been empty."""
    if isinstance(old, dict):
        new = {"unencrypted": [], "saved_shards": {}, "shards": {}} | new
        return {key: restricted(new[key], inner) for key, inner in old.items()}
    return [restricted(*pair) for pair in zip(new, old, strict=True)] if isinstance(old, list) else new


def assert_whole(record, text):
    """test_previous_release.py checks the steps of `migrated` against the code that wrote the disguises."""
    stored = json.loads(migrated(text if isinstance(text, bytes) else text.encode()))
    assert restricted(json.loads(encode(record)), stored) == stored
