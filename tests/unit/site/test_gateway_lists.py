"""`join` and `gateway remove` edit the list of gateways and nothing else of the operator's manifest."""

from pathlib import Path

import pytest

from orchestrator.config.problems import ConfigError
from orchestrator.site.gateway_lists import edit_group, valid_manifests
from tests.support.cli.manifest_forms import FLOW, FORMS


@pytest.mark.parametrize("file", FORMS)
def test_adding_and_removing_a_gateway_restores_the_manifest_text(tmp_path: Path, file: str) -> None:
    (tmp_path / file).write_bytes(FORMS[file].encode())
    names = "gw-b", "no", "010", "null"
    for name in (*names, "gw-b"):
        edit_group(tmp_path, "default", name, member=True)
    assert sorted(valid_manifests(tmp_path).edge_gateways[0].gateways) == sorted(("gw-a", *names))
    for name in names:
        edit_group(tmp_path, "default", name, member=False)
    assert (tmp_path / file).read_bytes() == FORMS[file].encode()
    edit_group(tmp_path, "default", "gw-a", member=False)
    assert valid_manifests(tmp_path).edge_gateways[0].gateways == ()


def test_gateway_list_edit_that_is_invalid_is_not_written(tmp_path: Path) -> None:
    full = FLOW.replace("gw-a", ", ".join(f"gw-{number}" for number in range(255)))
    (tmp_path / "group.yaml").write_text(full)
    with pytest.raises(ConfigError, match="up to 255 names"):
        edit_group(tmp_path, "default", "more", member=True)
    assert (tmp_path / "group.yaml").read_text() == full
