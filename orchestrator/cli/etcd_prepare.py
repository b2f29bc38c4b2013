"""`bgplb etcd prepare`: enable access control before a site's etcd member first opens its client port."""

import os
from pathlib import Path

import typer

from orchestrator.cli.environment import CliError, Exit, environment, silence_grpc


def scratch_of(data_dir: Path) -> Path:
    """Return the directory that exists while `data_dir` is being initialised."""
    return data_dir.with_name(f"{data_dir.name}.prepare")


def is_prepared(data_dir: Path) -> bool:
    """Return whether an etcd data directory holds a member that has completed its first start."""
    return any(data_dir.glob("member/wal/*.wal")) and not scratch_of(data_dir).exists()


def prepare(ctx: typer.Context) -> None:
    """Initialise a site's etcd member with access control on. etcd.service runs this before each start.

    It reads etcd's settings and BGPLB_ETCD_USERS from the environment. It does nothing without that variable, or if
    the member already has data.

    \b
    Example:
      bgplb etcd prepare
    """
    users, data_dir = os.environ.get("BGPLB_ETCD_USERS"), Path(os.environ.get("ETCD_DATA_DIR", "default.etcd"))
    if users is None or is_prepared(data_dir):
        return
    silence_grpc()
    import asyncio

    from dataplane.errors import ProgramMissing
    from orchestrator.wiring.etcd_first_start import EtcdExited, FirstStart

    try:
        start = FirstStart(
            os.environ, scratch_of(data_dir), environment(ctx).clock, lambda text: print(text, flush=True)
        )
        asyncio.run(start.run([user for user in users.split(",") if user]))
    except KeyError as error:
        raise CliError(Exit.BAD_INPUT, f"{error.args[0]} is not set; see /etc/bgplb/etcd.env") from error
    except (EtcdExited, ProgramMissing, OSError) as error:
        raise CliError(Exit.CHECK_FAILED, f"etcd's first start failed: {error}") from error
    except ValueError as error:
        raise CliError(Exit.BAD_INPUT, f"{error}; see /etc/bgplb/etcd.env") from error
