"""Generate example configuration files from the models, so that the two cannot diverge."""

import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, get_origin

import yaml
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from orchestrator.config.problems import allowed_values, inner_models

WIDTH = 100
_NAMES = {"OrchestratorConfig": "orch-1", "EdgeAgentConfig": "edge-1", "NodeAgentConfig": "gw-a"}


def example_text(model: type[BaseModel], role: str) -> str:
    """Return an example YAML configuration for `role`, with required fields set and all others commented out."""
    folder = "" if role == "site" else "/etc/bgplb/"
    header = [
        f"# {folder}{role}.yaml: {(model.__doc__ or '').strip().splitlines()[0]}",
        f"# Check it with: bgplb config check {role} FILE",
        "# Lines that are commented out show the default, or an example.",
        "",
    ]
    return "\n".join([*header, *field_lines(model, 0, {}, required=True)]).rstrip() + "\n"


def field_lines(model: type[BaseModel], depth: int, given: Mapping[str, Any], *, required: bool) -> Iterator[str]:
    """Yield example YAML lines for every field of `model`, each preceded by a comment that describes it.

    If `required` is False, the section is optional and all its fields are commented out. `given` has values for fields
    that are set in the example, or that have no default to show.
    """
    pad = "  " * depth
    defaults = {"name": _NAMES.get(model.__name__)}
    listen = getattr(model, "LISTEN", "")
    for attribute, field in model.model_fields.items():
        name = field.alias or attribute
        # A list of sections is shown as a value, not field by field.
        inner = () if get_origin(field.annotation) is tuple else inner_models(field.annotation)
        needed = required and (field.is_required() or (name in given and not inner))
        yield from _comment(field, pad, describe=not inner)
        comment_mark = "" if needed else "# "
        if inner:
            yield f"{pad}{comment_mark}{name}:"
            lines = list(field_lines(inner[0], depth + 1, given.get(name, {}), required=needed))
            if name == "http" and listen:
                lines = [line.replace("listen: null", f"listen: {listen}") for line in lines]
            yield from lines
        else:
            value = given[name] if name in given else _example(field, defaults.get(name))
            yield from (f"{pad}{comment_mark}{line}" for line in _lines(name, value, needed))
        if depth == 0:
            yield ""


def _comment(field: FieldInfo, pad: str, *, describe: bool) -> Iterator[str]:
    text = f"{field.description}. Allowed: {allowed_values(field)}." if describe else f"{field.description}."
    for line in textwrap.wrap(text, WIDTH - len(pad) - 2):
        yield f"{pad}# {line}"


def _example(field: FieldInfo, name: str | None) -> Any:
    extra = field.json_schema_extra
    if field.is_required() and name:
        return name
    if isinstance(extra, dict) and "example" in extra:
        return extra["example"]
    return field.get_default(call_default_factory=True, validated_data={})


def _lines(name: str, value: Any, needed: bool) -> list[str]:
    """Return the YAML lines that set the field `name` to `value`. A required list of mappings gets a line per item."""
    if needed and isinstance(value, list) and value and isinstance(value[0], dict):
        return [f"{name}:", *(f"  - {_flow(each)}" for each in value)]
    return [f"{name}: {_flow(value)}"]


def _flow(value: Any) -> str:
    if isinstance(value, Path):
        value = str(value)
    if isinstance(value, int) and value > 0xFFFF_FF:
        return f"{value:#x}"
    text = yaml.safe_dump(value, default_flow_style=True, sort_keys=False, width=1000)
    return text.removesuffix("\n").removesuffix("\n...")
