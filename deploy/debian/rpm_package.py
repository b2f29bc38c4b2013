"""Packs the files, control fields and maintainer scripts of a Debian package as an .rpm."""

import re
import shlex
import textwrap
from email import message_from_string
from pathlib import Path

import contents
from debian_archive import MACHINES
from steps import run_logged

SCRIPTLETS = {
    "postinst": ("posttrans", "set -- configure"),
    "prerm": ("preun", '[ "$1" = 0 ] || exit 0\nset -- remove'),
}
"""rpm's name for each script, and the lines that give it dpkg's arguments.

In %post, the old version's files would still be there.
The other scripts are not needed: rpm has no purge, and preinst migrates only what a .deb has left.
"""
REQUIRED = {"netbase": "/etc/protocols, findutils, grep", "systemd | systemd-sysusers": "systemd"}
MACROS = {
    "_binary_payload": "w6.gzdio",
    "_binary_filedigest_algorithm": "8",  # SHA-256
    "__os_install_post": "%{nil}",  # neither strip nor rewrite the files
    "_build_id_links": "none",
    "_buildhost": "localhost",
    "_rpmfilename": "%%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm",
    "use_source_date_epoch_as_buildtime": "1",
}
LICENCES = {
    "bgplb": "Apache-2.0 AND GPL-2.0-only AND GPL-3.0-or-later AND LGPL-2.1-or-later AND LicenseRef-see-licences",
    "bgplb-orchestrator": "Apache-2.0 AND BSD-3-Clause AND MIT AND LicenseRef-see-copyright.etcd",
}


def _owned(folder: Path, root: Path) -> list[str]:
    """List the files, and those folders that are bgplb's own. rpm includes a folder's contents."""
    found = []
    for path in sorted(folder.iterdir()):
        found += _owned(path, root) if path.is_dir() and "bgplb" not in path.name else [f"/{path.relative_to(root)}"]
    return found


def pack(root: Path, stanza: str, version: str, scripts: dict[str, str], out: Path) -> Path:
    """Build an .rpm from the files in `root`; `stanza` is its paragraph of the `control` file."""
    fields = message_from_string(stanza)
    name, arch = fields["Package"], MACHINES.get(fields["Architecture"], "noarch")
    summary, _, description = fields["Description"].partition("\n")
    tags = {
        "Name": name,
        "Version": version.rpartition("-")[0],
        "Release": version.rpartition("-")[2],
        "Summary": summary,
        "License": LICENCES.get(name, "Apache-2.0"),
        "Requires": ", ".join(REQUIRED.get(x, re.sub("[()]", "", x)) for x in fields["Depends"].split(", ")),
        "AutoReqProv": "no",  # the private libraries must satisfy no other package
    }
    lines = [*(f"{tag}: {value}" for tag, value in tags.items()), "%description", textwrap.dedent(description)]
    lines += ["%install", 'mkdir -p "%{buildroot}"', f'cp --archive --link {shlex.quote(str(root))}/. "%{{buildroot}}"']
    # rpm would reset the owner and mode of a folder that it owns, which setup changes.
    if folders := sorted(f"/{path.relative_to(root)}" for path in root.glob("etc/bgplb/**")):
        lines += ["%post", f"mkdir -p {' '.join(folders)}"]
    for script, (section, arguments) in SCRIPTLETS.items():
        if script in scripts:
            lines += [f"%{section}", arguments, scripts[script].replace("%", "%%")]
    lines += ["%files", *_owned(root / "usr", root)]
    lines += sorted(f"%config(noreplace) /{path.relative_to(root)}" for path in root.glob("etc/**/*") if path.is_file())
    (spec := root.with_suffix(".spec")).write_text("\n".join([*lines, ""]))
    macros = MACROS | {"_topdir": root.with_suffix(".rpmbuild"), "_rpmdir": out}
    options = [f"--target={arch}-linux", *(f"--define={key} {value}" for key, value in macros.items())]
    run_logged(["rpmbuild", "-bb", "--nodeps", *options, str(spec)], contents.LOG, f"cannot pack {name}")
    return out / f"{name}-{version}.{arch}.rpm"
