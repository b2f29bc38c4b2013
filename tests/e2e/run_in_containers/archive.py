"""Reads an OCI archive as an engine does, following digests from the index."""

import hashlib
import io
import json
import tarfile
from pathlib import Path
from typing import Any

from tests.support.repository.sources import REPOSITORY

IMAGE = REPOSITORY / "build" / "image.tar"


class Archive:
    """An archive with one image. A blob that does not match its digest is an error."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with tarfile.open(path) as tar:
            self._files = {info.name: self._read(tar, info) for info in tar}
        assert json.loads(self._files["oci-layout"]) == {"imageLayoutVersion": "1.0.0"}
        (entry,) = json.loads(self._files["index.json"])["manifests"]
        self.digest: str = entry["digest"]
        self.names: dict[str, str] = entry["annotations"]
        self._manifest = json.loads(self.blob(entry))
        self.image: dict[str, Any] = json.loads(self.blob(self._manifest["config"]))

    @staticmethod
    def _read(tar: tarfile.TarFile, info: tarfile.TarInfo) -> bytes:
        stream = tar.extractfile(info)
        assert stream is not None, info.name
        return stream.read()

    def blob(self, descriptor: dict[str, Any]) -> bytes:
        """The content of the blob that a descriptor refers to."""
        kind, _, digest = descriptor["digest"].partition(":")
        data = self._files[f"blobs/{kind}/{digest}"]
        assert hashlib.new(kind, data).hexdigest() == digest
        assert len(data) == descriptor["size"]
        return data

    @property
    def layers(self) -> list[io.BytesIO]:
        """The layers, as compressed tar files."""
        return [io.BytesIO(self.blob(each)) for each in self._manifest["layers"]]
