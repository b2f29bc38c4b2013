"""An nft that refuses some scripts as a kernel without a module does, and hands all others to the real one."""

from dataplane.host import programs

_WRAPPER = """#!/bin/sh
case "$*" in *"-f -") script=$(cat) ;; *) exec {nft} "$@" ;; esac
if printf %s "$script" | grep -qE '{refused}'; then
    echo "Error: Could not process rule: No such file or directory" >&2
    exit 1
fi
printf '%s\\n' "$script" | {nft} "$@"
"""


def wrapper_script(nft, refused):
    """The text of a program that stands in for the one at the path `nft`."""
    return _WRAPPER.format(nft=nft, refused=refused)


def refusing_nft(monkeypatch, folder, refused):
    """Make the product's nft refuse the scripts that match the extended regular expression `refused`."""
    wrapper = folder / "nft"
    wrapper.write_text(wrapper_script(programs.path_of("nft"), refused))
    wrapper.chmod(0o755)
    monkeypatch.setattr(programs, "FOLDERS", (str(folder), *programs.FOLDERS))
