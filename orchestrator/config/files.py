"""Load and validate a configuration file."""

from pathlib import Path

from pydantic import BaseModel, ValidationError

from orchestrator.config.problems import ConfigError, Problem, problems_of
from orchestrator.config.yaml_text import MAX_BYTES, YamlError, documents


def load[Model: BaseModel](path: Path, model: type[Model]) -> Model:
    """Read a configuration file. Raises ConfigError with everything that is wrong with it."""
    try:
        with path.open("rb") as stream:
            data = stream.read(MAX_BYTES + 1)
    except OSError as error:
        reason = error.strerror or str(error)
        raise ConfigError([Problem(str(path), "", "", "", f"cannot be read: {reason}")]) from error
    return parse(data, model, str(path))


def parse[Model: BaseModel](data: bytes, model: type[Model], file: str) -> Model:
    """Parse and validate YAML configuration as `model`. `file` is the name used in errors. Raises ConfigError."""
    try:
        parsed = documents(data, keep_ambiguous=True)
    except YamlError as error:
        raise ConfigError([Problem(f"{file}:{error.line}", "", "", "", error.reason)]) from error
    if len(parsed) > 1:
        raise ConfigError([Problem(f"{file}:{parsed[1].line}", "", "", "", "a second document; one is allowed")])
    try:
        return model.model_validate(parsed[0].value if parsed else {})
    except ValidationError as error:
        raise ConfigError(problems_of(error, model, file)) from error
