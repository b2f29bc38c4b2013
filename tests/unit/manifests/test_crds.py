"""The generated CRDs are up to date, and contain nothing that Kubernetes would reject outright."""

from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from orchestrator.kube.crds import KINDS, definition, files
from tests.support.repository.sources import REPOSITORY


@pytest.mark.parametrize("name", files())
def test_committed_crds_match_the_models(name: str) -> None:
    path = REPOSITORY / "deploy" / "kubernetes" / "chart" / "crds" / name
    assert path.read_text() == files()[name], "run `make crds`"


def test_crd_folder_has_only_generated_files() -> None:
    assert {path.name for path in (REPOSITORY / "deploy" / "kubernetes" / "chart" / "crds").iterdir()} == set(files())


def test_custom_api_group_replaces_the_default_in_every_crd() -> None:
    for text in files("net.example.com").values():
        assert "networking.example.net" not in text
        found = yaml.safe_load(text)
        assert found["metadata"]["name"] == f"{found['spec']['names']['plural']}.net.example.com"
        assert found["spec"]["group"] == "net.example.com"


def nested_mappings(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield every nested mapping."""
    if isinstance(schema, dict):
        yield schema
        for value in schema.values():
            yield from nested_mappings(value)
    elif isinstance(schema, list):
        for value in schema:
            yield from nested_mappings(value)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_every_crd_field_has_a_description(kind: Any) -> None:
    schema = definition(kind)["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]
    for part in ("spec", "status"):
        for level in nested_mappings(schema[part]):
            for name, field in level.get("properties", {}).items():
                assert field.get("description"), f"{kind.name}: {part}: {name}"


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_crds_define_no_defaults(kind: Any) -> None:
    """An orchestrator of the version before would refuse a field that it does not know, and with it the object."""
    assert not [level for level in nested_mappings(definition(kind)) if "default" in level]
