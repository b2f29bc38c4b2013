"""Keeps an orchestrator with an old copy of the manifest folder from undoing later changes once it leads. No I/O."""

from dataclasses import replace

from fsm.records import LeaderStatus

REMEMBERED = 64
"""How many versions of the manifests a copy may be behind, and still be recognised."""


class FolderCopy:
    """Compares this orchestrator's folder with the versions that leaders have applied, which their status lists."""

    def __init__(self, orchestrator: str) -> None:
        self._orchestrator = orchestrator
        self.digest = ""
        """That of the last valid manifests; empty unless they come from this orchestrator's own folder."""
        self._confirmed: object = None

    def is_superseded(self, status: LeaderStatus) -> bool:
        """A leader may go back on its own changes, because its folder has then changed since."""
        is_behind = self.digest in status.applied_manifests[:-1] and status.applied_by != self._orchestrator
        return is_behind and self._confirmed != (self.digest, status.applied_manifests)

    def confirm(self, status: LeaderStatus) -> None:
        """Apply the loaded version once, even if it is superseded."""
        self._confirmed = self.digest, status.applied_manifests

    def problems(self, status: LeaderStatus) -> tuple[str, ...]:
        if not self.is_superseded(status):
            return ()
        return (
            f"{self._orchestrator} leads with manifests that {status.applied_by} has since changed, so it changes "
            "nothing; copy the current ones to it, or return to these with 'bgplb manifests apply --prune'",
        )

    def recorded_in(self, status: LeaderStatus) -> LeaderStatus:
        """Return `status` with this version as the last applied one. A site with one orchestrator needs no list."""
        if not self.digest or self.is_superseded(status):
            return status
        if len(status.orchestrators) < 2:
            return replace(status, applied_manifests=(), applied_by="")
        earlier = (each for each in status.applied_manifests if each != self.digest)
        return replace(status, applied_manifests=(*earlier, self.digest)[-REMEMBERED:], applied_by=self._orchestrator)
