"""Logs in to etcd as root, and creates the users and roles that restrict each daemon to its own keys."""

from collections.abc import Sequence
from contextlib import aclosing
from pathlib import Path

from orchestrator.client.environment import Environment, cli_config, unreadable_credentials
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.problems import ConfigError
from orchestrator.config.sections import Etcd
from orchestrator.site.join.access import EtcdAccess
from orchestrator.site.server import ROOT_LOGIN, SITE_FILE
from orchestrator.store import auth
from orchestrator.store.connect import read_tls
from orchestrator.store.etcd.auth import EtcdAuth
from orchestrator.store.etcd_faults import tls_fault
from orchestrator.store.port import Refused, StoreError, Unavailable
from orchestrator.store.secret_files import read_password


def root_access(env: Environment, site_file: Path | None = None) -> EtcdAccess:
    """Return access as root to the etcd of a site, by default this server's. Raises BgplbError and OSError."""
    etcd = cli_config(env, (site_file or env.etc / SITE_FILE).with_name(ROOT_LOGIN)).etcd
    return EtcdAccess(etcd.endpoints, env.clock, read_tls(etcd))


async def bootstrap(
    env: Environment, section: Etcd, principals: Sequence[auth.Principal], passwords: dict[str, str], enable: bool
) -> list[str]:
    """Create or update etcd users and roles, and return a description of each change. Raises BgplbError."""
    try:
        async with aclosing(await _connect(env, section)) as access:
            if not (current := await access.read()).users:  # no password has crossed the network yet
                section.require_protection()
            _reject_lockout(section, principals, current, passwords)
            return list(map(str, await access.ensure_users(principals, passwords, enable=enable)))
    except ConfigError as error:
        raise BgplbError(ExitCode.BAD_INPUT, str(error)) from error
    except Refused as error:
        raise BgplbError(ExitCode.REFUSED, str(error)) from error
    except StoreError as error:
        raise BgplbError(ExitCode.UNREACHABLE, f"{error} (etcd: {', '.join(section.endpoints)})") from error
    except OSError as error:
        raise unreadable_credentials(error) from error


async def _connect(env: Environment, section: Etcd) -> EtcdAuth:
    password = read_password(section.password_file) if section.password_file is not None else None
    try:
        return await EtcdAuth.connect(section.endpoints, env.clock, read_tls(section), section.username, password)
    except Unavailable as error:
        raise Unavailable(await tls_fault(section, env.wall_ms()) or str(error)) from error


def _reject_lockout(
    section: Etcd, principals: Sequence[auth.Principal], current: auth.AuthState, passwords: dict[str, str]
) -> None:
    """Refuse to create a user without a password over plain HTTP, where it could never authenticate."""
    users = [*(principal.user for principal in principals), auth.ROOT]
    missing = [user for user in users if user not in current.users and user not in passwords]
    if missing and not section.endpoints[0].startswith("https:"):
        text = (
            f"no password for {', '.join(missing)}, and client certificates do not work over http: "
            "give --passwords a folder with a file for each user, or use https endpoints"
        )
        raise BgplbError(ExitCode.BAD_INPUT, text)
