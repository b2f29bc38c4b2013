"""The advice that follows a printed command with a token. Scripts parse that command, so its form cannot change."""

import sys

from orchestrator.cli._terminal import is_typed

_FOR_HOSTS = "type - in its place, and paste it when asked"
_FOR_HELM = "end the command with --set-file token=/dev/stdin instead, paste the token, and press Enter and Ctrl-D"


def note_hidden_token(kubernetes: bool = False) -> None:
    """Tell a person how to keep the token off the command line. A script gets no further output."""
    if is_typed():
        how = _FOR_HELM if kubernetes else _FOR_HOSTS
        print(f"note: to keep the token out of the process list and the shell's history, {how}", file=sys.stderr)
