"""The released module `orchestrator.cli.expose.folder`, whose `Folder` changed one pool at a time."""

from fsm.records import PoolSpec
from orchestrator.intent.exposures import Json
from orchestrator.site.expose.folder import Folder, render


def _preview(self: Folder, name: str, document: Json) -> PoolSpec:
    return self.preview_all({name: document})[name]


def _save(self: Folder, name: str, document: Json) -> None:
    self.replace_all({name: render(document).encode()})


def _delete(self: Folder, pool: PoolSpec) -> None:
    self.delete_all([pool])


for _name, _method in {"preview": _preview, "save": _save, "delete": _delete}.items():
    setattr(Folder, _name, _method)  # not in a subclass, because `locked` yields this class
