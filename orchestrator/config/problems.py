"""Validation errors in configuration files and manifests: one line each, with the allowed values."""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

from pydantic import BaseModel, Field, ValidationError
from pydantic.fields import FieldInfo

from orchestrator.config.yaml_text import Ambiguous, escaped, is_ipv6

NO_VALUE = object()
"""Stands for a value that was not given at all, which is not the same as `null`."""

MAX_PROBLEMS = 40
"""Errors that are listed; the rest are counted."""

VERBATIM_PREFIXES = ("host bits are set", "unknown field", "ambiguous")
"""Messages that start like this are printed as they are; all others follow "must be"."""


@dataclass(frozen=True, slots=True)
class Problem:
    """One validation error. `object` is KIND/NAME in a manifest and empty in a configuration file."""

    file: str
    object: str
    field: str
    value: str
    allowed: str

    def __str__(self) -> str:
        """Format the error on one line, as `FILE: [OBJECT: ][FIELD: ][value VALUE: must be ]ALLOWED`."""
        needs_prefix = self.value and not self.allowed.startswith(VERBATIM_PREFIXES)
        text = f"must be {self.allowed}" if needs_prefix else self.allowed
        return escaped(": ".join(part for part in (self.file, self.object, self.field, self.value, text) if part))


def cap_problems(problems: Sequence[Problem]) -> tuple[Problem, ...]:
    """Return the first MAX_PROBLEMS errors, and one more that counts the rest. A capped list is returned unchanged."""
    if len(problems) <= MAX_PROBLEMS + 1:
        return tuple(problems)
    return (*problems[:MAX_PROBLEMS], Problem("", "", "", "", f"and {len(problems) - MAX_PROBLEMS} more errors"))


class ConfigError(Exception):
    """An invalid configuration. `problems` has all its errors, and the message those that `cap_problems` keeps."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        self.problems = tuple(problems)
        super().__init__("\n".join(str(problem) for problem in cap_problems(self.problems)))


class CrossFieldError(ValueError):
    """Raised when fields are valid individually but not together. `errors` lists (field, allowed values) pairs."""

    def __init__(self, errors: Sequence[tuple[str, str]]) -> None:
        self.errors = tuple(errors)
        super().__init__("; ".join(f"{field}: {allowed}" for field, allowed in self.errors))


def raise_if_invalid(errors: Sequence[tuple[str, str]]) -> None:
    """Raise the cross-field validation error `CrossFieldError` if `errors` has any (field, allowed values) pairs.

    A field may be a dotted path, relative to the model that is being validated.
    """
    if errors:
        raise CrossFieldError(errors)


def setting(default: Any, description: str, *, allowed: str, example: Any = NO_VALUE, **constraints: Any) -> Any:
    """Declare a pydantic field. `allowed` describes its valid values, for error messages and the reference docs.

    A `default` of `...` makes it required. `config example` shows `example` in place of the default.
    """
    extra: dict[str, Any] = {"allowed": allowed}
    if example is not NO_VALUE:
        extra["example"] = example
    return Field(default, description=description, json_schema_extra=extra, **constraints)


def flag(default: Any, description: str, **options: Any) -> Any:
    return setting(default, description, allowed="true or false", **options)


def ranged(default: Any, description: str, lowest: int, highest: int, unit: str = "") -> Any:
    """Declare an integer `setting` with inclusive bounds."""
    return setting(default, description, allowed=f"{lowest} to {highest} {unit}".rstrip(), ge=lowest, le=highest)


def quoted(value: Any) -> str:
    """Format a value for an error as `value 'X'`, shortened and on one line. A private key is hidden."""
    if value is NO_VALUE:
        return "missing"
    text = value if isinstance(value, str) else _yaml_repr(value)
    if "PRIVATE KEY" in text:
        return "value hidden"
    text = escaped(text)
    return f"value '{text if len(text) <= 60 else text[:57] + '...'}'"


def _yaml_repr(value: Any) -> str:
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list | tuple):
        return "a list" if value else "[]"
    if isinstance(value, dict | BaseModel):
        return "a mapping" if value else "{}"
    return str(value)


def allowed_values(field: FieldInfo | None) -> str:
    """Return the description of a configuration field's valid values, or "" if the field declares none."""
    extra = field.json_schema_extra if field is not None else None
    return str(extra["allowed"]) if isinstance(extra, dict) and "allowed" in extra else ""


def inner_models(annotation: Any) -> tuple[type[BaseModel], ...]:
    """Return the pydantic model classes in a type annotation, such as X for `X`, `X | None` or `tuple[X, ...]`."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return (annotation,)
    if get_origin(annotation) in (Union, UnionType, tuple, list):
        return tuple(m for part in get_args(annotation) if part is not NoneType for m in inner_models(part))
    return ()


def field_names(model: type[BaseModel]) -> tuple[str, ...]:
    """The field names of a model as they are spelt in YAML."""
    return tuple(field.alias or name for name, field in model.model_fields.items())


def problems_of(
    error: ValidationError,
    model: type[BaseModel],
    file: str,
    obj: str = "",
    hint: Callable[[tuple[int | str, ...], Any], str] = lambda _loc, _value: "",
) -> list[Problem]:
    """Convert a pydantic ValidationError to a list of errors that each name the file, field and allowed values.

    `hint` returns text to append for a field path and its invalid value.
    """
    problems: list[Problem] = []
    details = error.errors(include_url=False)
    for detail in details:
        loc = detail["loc"]
        if detail["type"] == "too_short" and any(d["loc"][:-1][: len(loc)] == loc for d in details):
            continue  # follows from invalid items, which are reported themselves
        owner, field = _find(model, loc)
        cause = detail.get("ctx", {}).get("error")
        if isinstance(cause, CrossFieldError):
            for name, allowed in cause.errors:
                path = (*loc, *split_path(name))
                display = _given_or_default(_value_at(detail["input"], name), _find(model, path)[1])
                problems.append(Problem(file, obj, path_text(path), display, allowed))
            continue
        if detail["type"] == "missing":
            value, allowed = NO_VALUE, allowed_values(field)
        elif detail["type"] == "extra_forbidden":
            value = detail["input"]
            allowed = "unknown field; known here: " + ", ".join(field_names(owner))
        elif isinstance(detail["input"], Ambiguous):
            value, allowed = detail["input"], detail["input"].cause
        elif isinstance(cause, ValueError):
            value, allowed = detail["input"], str(cause)
        elif detail["type"] in ("model_type", "model_attributes_type"):
            value, allowed = detail["input"], _section_text(model, loc)
        else:
            value, allowed = detail["input"], _with_type(detail["type"], allowed_values(field) or detail["msg"])
            allowed += type_hint(detail["type"], value)
        problems.append(Problem(file, obj, path_text(loc), _display_value(loc, value), allowed + hint(loc, value)))
    return problems


_SECRET = re.compile(r"password|secret|token|private|(^|_)key(_|$)", re.IGNORECASE)
"""Fields that a person may have typed a secret into, though none of ours takes one."""


def _display_value(loc: tuple[int | str, ...], value: Any) -> str:
    """Format a field's value for an error message, hiding it if the field path `loc` suggests that it is a secret."""
    if value is not NO_VALUE and any(isinstance(part, str) and _SECRET.search(part) for part in loc):
        return "value hidden"
    return quoted(value)


TYPE_NAMES = {"int_type": "a whole number", "string_type": "a string", "bool_type": "true or false"}


def _with_type(kind: str, allowed: str) -> str:
    """Return the description `allowed`, prefixed with the expected type if the pydantic error `kind` is a type error.

    Without the type, the error for a quoted number such as `'254'` would seem to reject a valid value.
    """
    type_name = TYPE_NAMES.get(kind)
    return allowed if type_name is None or allowed.startswith(type_name) else f"{type_name}: {allowed}"


def type_hint(kind: str, value: Any) -> str:
    """Return a hint, such as to remove quotes, for a YAML value that failed with the pydantic error `kind`, or ""."""
    match kind, value:
        case "int_type", str() if re.fullmatch(r"0[0-9]+", value):
            return "; write it without a leading zero and without quotes"
        case "int_type" | "float_type", str() if re.fullmatch(r"[-+]?[0-9]+(\.[0-9]+)?|0x[0-9a-fA-F]+", value):
            return "; the quotes make it a string, remove them"
        case "bool_type", str() if value.lower() in ("true", "false", "yes", "no", "on", "off"):
            return "; the quotes make it a string, remove them"
        case "int_type", str() | float() if re.fullmatch(r"[0-9][-+0-9.,eEo ]*", str(value)):
            return "; write it in decimal digits only"
        case "string_type", bool():
            return "; YAML reads yes, no, on, off, true and false as booleans, so quote it"
        case "string_type", int() | float():
            return "; YAML reads it as a number, so quote it"
        case "string_type", dict() if len(value) == 1 and is_ipv6(address := f"{next(iter(value))}:"):
            return f'; YAML reads the final colon as that of a key, so quote it: "{address}"'
    return ""


def path_text(loc: Iterable[int | str]) -> str:
    """Format a field path, such as `spec.edges[0].name`."""
    text = ""
    for part in loc:
        text += f"[{part}]" if isinstance(part, int) else f".{part}" if text else part
    return text


def _given_or_default(value: Any, field: FieldInfo | None) -> str:
    """Format a field's value for an error message, or its default if the file omits the field."""
    if value is not NO_VALUE or field is None or field.is_required() or field.default is None:
        return quoted(value)
    return quoted(field.default).replace("value", "default", 1)


def _section_text(model: type[BaseModel], loc: tuple[int | str, ...]) -> str:
    _, field = _find(model, loc)
    models = inner_models(field.annotation) if field is not None else (model,)
    names = ", ".join(name for m in models for name in field_names(m))
    return f"a mapping with the fields {names}"


def _find(model: type[BaseModel], loc: tuple[int | str, ...]) -> tuple[type[BaseModel], FieldInfo | None]:
    """Resolve the field path `loc` in `model`, and return the nested model and its field (None if it is unknown)."""
    owner, field = model, None
    for part in loc:
        if isinstance(part, int):
            continue
        if field is not None:
            inner = inner_models(field.annotation)
            if not inner:
                return owner, field
            owner = inner[0]
        field = next((f for name, f in owner.model_fields.items() if (f.alias or name) == part), None)
        if field is None:
            return owner, None
    return owner, field


def split_path(path: str) -> tuple[int | str, ...]:
    """Split a dotted path such as `spec.edges.0.name` into keys and indices."""
    return tuple(int(part) if part.isdigit() else part for part in path.split("."))


def _value_at(value: Any, name: str) -> Any:
    for part in split_path(name):
        if isinstance(part, int):
            value = value[part] if isinstance(value, list | tuple) and part < len(value) else NO_VALUE
        elif isinstance(value, BaseModel):
            names = {field.alias or key: key for key, field in type(value).model_fields.items()}
            value = getattr(value, names.get(part, part), NO_VALUE)
        elif isinstance(value, dict):
            value = value.get(part, NO_VALUE)
        else:
            return NO_VALUE
    return value
