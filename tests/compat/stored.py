"""The sites that released versions stored (see record_site.py)."""

import json
from dataclasses import dataclass
from pathlib import Path

from orchestrator.store.port import Put
from orchestrator.store.schema.keys import Keys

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
