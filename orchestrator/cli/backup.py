"""`bgplb backup`: save a server's state in one file."""

import errno
import os
import re
import stat
import sys
from contextlib import suppress
from io import StringIO
from pathlib import Path
from typing import Annotated

import typer

from orchestrator.cli.environment import environment
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import as_root
from orchestrator.client.environment import Environment
from orchestrator.client.errors import BgplbError, ExitCode
lazy from dataplane.host import atomic_file

STANDARD_STREAM = "-"
MOUNT_ADVICE = "mount it with file_mode=0600 (SMB) or fmask=0177 (FAT)"
_REMOTE = re.compile(r"(?![^/:]*[0-9]{2}:[0-9]{2})[^/:]+:")
"""A destination of scp or rclone, or a URL, but not a name with the time of day."""
_VERBS = ("create", "help", "list", "ls", "now", "restore", "run", "save", "show", "status", "verify")


@with_result
def backup(
    ctx: typer.Context,
    file: Annotated[str, typer.Argument(metavar="FILE", help="The file to write, or - for standard output.")],
) -> Result:
    """Save all that 'bgplb restore' needs to rebuild this server: /etc/bgplb and the content of etcd.

    The server also backs itself up to the gateways, without this command. FILE needs no recovery key: it holds the
    CA's key and is not encrypted, so only its owner may read it. The site keeps running, and FILE is replaced only by a
    complete backup.

    \b
    Examples:
      bgplb backup /root/bgplb.tar.gz
      new=$(mktemp -p .) && ssh root@server bgplb backup - > $new && mv $new bgplb.tar.gz
    """
    with as_root(environment(ctx)) as env:
        from orchestrator.site.backup.create import backup_of

        _check_destination(env, file)
        with backup_of(env, file) as (name, data):
            if file != STANDARD_STREAM:
                _save(Path(file), data)
                print(f"{Path(file).absolute()}: backup of {name}, {len(data) // 1000 + 1} kB; it holds the CA's key")
                return {"name": name, "bytes": len(data)}
        _protect_output()
        sys.stdout.buffer.write(data)  # outside the lock: the reader may be slow
        sys.stdout.buffer.flush()
    return {}


def _protect_output() -> None:
    """If the shell has redirected the output to a file, take the rights that its umask gave to other users."""
    with suppress(OSError):  # a stream without a descriptor, or a file system without modes
        if stat.S_ISREG(os.fstat(descriptor := sys.stdout.fileno()).st_mode):
            os.fchmod(descriptor, 0o600)


def _save(path: Path, data: bytes) -> None:
    """Write the file. A network share or a FAT disk may refuse or ignore its mode."""
    try:
        atomic_file.write(path, data)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EOPNOTSUPP):
            raise
        fix = f"{MOUNT_ADVICE}, or use 'backup - > NEW && mv NEW FILE'"
        text = f"{path}: {error.strerror}. If its file system has no modes, {fix}"
        raise BgplbError(ExitCode.CHECK_FAILED, text) from error
    if (mode := path.stat().st_mode & 0o777) & 0o044:
        text = f"other users can read {path}, because its file system gave it mode {mode:04o}"
        print(f"warning: {text}; {MOUNT_ADVICE}", file=sys.stderr)


def _check_destination(env: Environment, file: str) -> None:
    path, problem = Path(file), ""
    if file == STANDARD_STREAM and isinstance(sys.stdout, StringIO):
        problem = "standard output is taken by --output; give a file"
    elif file == STANDARD_STREAM:
        problem = "standard output is a terminal; redirect it" if sys.stdout.isatty() else ""
    elif _REMOTE.match(file):
        problem = "must be on this host; copy it afterwards, or start with ./ if that is its name"
    elif file in _VERBS:
        problem = "'bgplb backup' has no subcommands; give a file, such as /root/bgplb.tar.gz"
    elif file.endswith(("/", "/.")):
        problem = f"names a directory; give a file, such as {path / 'bgplb.tar.gz'}"
    elif path.is_symlink() or (path.exists() and not path.is_file()):
        problem = "must be a plain file or a new one, because it is replaced; - is standard output"
    elif not path.absolute().parent.is_dir():
        problem = "its directory does not exist"
    elif path.resolve().is_relative_to(env.etc.resolve()):
        problem = f"must be outside {env.etc}, which is what is saved"
    if problem:
        raise BgplbError(ExitCode.BAD_INPUT, f"FILE {file!r}: {problem}")
