"""Makes a lab host's nft refuse an expression, as its kernel would without that module. The lab shares one kernel."""

import shutil

EXPRESSIONS = {"nft_hash": "jhash", "nft_connlimit": "ct count", "nft_fib_inet": "fib [sd]addr"}
_FOLDER = "/run/missing-modules"
_WRAPPER = f"""#!/bin/sh
case "$*" in *"-f -") script=$(cat) ;; *) exec {_FOLDER}/nft "$@" ;; esac
if printf %s "$script" | grep -qEf {_FOLDER}/patterns; then
    echo "Error: Could not process rule: No such file or directory" >&2
    exit 1
fi
printf '%s\\n' "$script" | {_FOLDER}/nft "$@"
"""
_INSTALL = f"""mount --make-rprivate /; mkdir {_FOLDER}; mount -t tmpfs none {_FOLDER}; cd {_FOLDER}
cp "$0" nft; cat >wrapper; chmod +x wrapper; : >patterns; mount --bind wrapper "$0"
"""


def refuse(lab, host, *patterns):
    """From now on, refuse exactly the scripts that match one of these extended regular expressions."""
    if lab.run(host, "test", "-e", _FOLDER).returncode:
        lab.run_on(host, "sh", "-ec", _INSTALL, shutil.which("nft"), stdin=_WRAPPER)
    lab.run_on(host, "sh", "-c", f"cat >{_FOLDER}/patterns", stdin="".join(f"{each}\n" for each in patterns))


def set_missing(lab, host, modules):
    refuse(lab, host, *(EXPRESSIONS[each] for each in modules))
