"""`bgplb etcd prepare`: enable access control before a site's etcd member first opens its client port."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import typer

from orchestrator.cli.common import reporting
from orchestrator.cli.environment import environment
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.site.etcd.data_dir import is_prepared, scratch_dir, set_remains_aside


def prepare(ctx: typer.Context) -> None:
    """Initialise a site's etcd member with access control on. etcd's unit runs this before each start.

    It reads etcd's settings and BGPLB_ETCD_USERS from the environment. It does nothing without that variable, or if
    the member already has data.

    \b
    Example:
      bgplb etcd prepare
    """
    users, data_dir = os.environ.get("BGPLB_ETCD_USERS"), Path(os.environ.get("ETCD_DATA_DIR", "default.etcd"))
    env = reporting(environment(ctx))
    if "BGPLB_SERVERS" in os.environ and os.environ.get("ETCD_INITIAL_CLUSTER_STATE") == "existing":
        with suppress(OSError):  # etcd names a folder that it cannot use
            if remains := set_remains_aside(data_dir):
                env.report(f"this member's data is incomplete; what remains of it is in {remains}")
    if users is None or is_prepared(data_dir):
        return
    from dataplane.errors import ProgramMissing
    from orchestrator.daemons.etcd_first_start import EtcdExited, FirstStart

    try:
        start = FirstStart(os.environ, scratch_dir(data_dir), env.clock, env.report)
        asyncio.run(start.run([user for user in users.split(",") if user]))
    except KeyError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{error.args[0]} is not set; see /etc/bgplb/etcd.env") from error
    except (EtcdExited, ProgramMissing, OSError) as error:
        raise BgplbError(ExitCode.CHECK_FAILED, f"etcd's first start failed: {error}") from error
    except ValueError as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"{error}; see /etc/bgplb/etcd.env") from error
