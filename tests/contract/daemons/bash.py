"""Completion in an interactive bash, which splits the line into words by itself."""

import shlex

SETUP = """\
unset HISTFILE; eval "$(bgplb completion bash)"
show() { _bgplb_completion "$@" 2>&1; echo "${COMPREPLY[@]}"; exit 0; }
complete -F show bgplb
"""


def tab_in_bash(keys):
    """Return a script that types `keys` and a tab, and prints the offers and any error."""
    return "printf %s " + shlex.quote(f"{SETUP}{keys}\t") + " | setsid --wait bash --norc -i 2>/dev/null"
