"""The etcd users that a site needs, and their passwords. Unlike `users`, this module does not load gRPC."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.sections import DNS_LABEL, NAME_RULE, NODE_NAME, NODE_NAME_RULE
from orchestrator.store import auth
from orchestrator.store.schema.keys import Keys
from orchestrator.store.secret_files import read_password


@dataclass(frozen=True, slots=True)
class PrincipalNames:
    """The daemons and operators that need an etcd user."""

    orchestrators: Sequence[str]
    edges: Sequence[str]
    nodes: Sequence[str]
    operators: Sequence[str]


def principals(prefix: str, names: PrincipalNames) -> list[auth.Principal]:
    """Return the etcd users and their permissions for `names`. Raises BgplbError for an invalid name."""
    roles = {"orchestrator": names.orchestrators, "edge": names.edges, "node": names.nodes, "operator": names.operators}
    for role, values in roles.items():
        pattern, rule = (NODE_NAME, NODE_NAME_RULE) if role == "node" else (DNS_LABEL, NAME_RULE)
        if invalid := [f"--{role} {name!r}" for name in values if len(name) > 63 or not re.match(pattern, name)]:
            raise BgplbError(ExitCode.BAD_INPUT, f"{', '.join(invalid)}: not a name; allowed is {rule}")
    users = (f"{auth.NAME_PREFIX}{role}-{name}" for role, values in roles.items() for name in values)
    return [auth.principal_of(Keys(prefix), user) for user in dict.fromkeys(users)]


def read_passwords(folder: Path | None) -> dict[str, str]:
    """Read one password file per user. Raises BgplbError if a file is empty, readable by others, or misnamed."""
    if folder is None:
        return {}
    try:
        files = sorted(path for path in folder.iterdir() if not path.name.startswith("."))
        unknown = [path.name for path in files if path.name != auth.ROOT and not path.name.startswith(auth.NAME_PREFIX)]
        if unknown:
            text = f"{folder}: {', '.join(unknown)}: no user has this name; name each file after its user"
            raise BgplbError(ExitCode.BAD_INPUT, text)
        return {path.name: read_password(path) for path in files}
    except OSError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{error.filename}: cannot be used: {error.strerror}") from error
