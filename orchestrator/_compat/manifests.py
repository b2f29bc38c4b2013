"""The released method `show` of the result of comparing manifests."""

from orchestrator.cli.operate.manifests import print_diff
from orchestrator.client.manifests import ManifestDiff


def show(self: ManifestDiff) -> None:
    print_diff(self)
