"""`bgplb site`: generate a bundle for each host from one site file, join hosts with them, and run a server's services.

A host bundle is one file with the names, addresses, certificates and manifests that a host needs.
"""

import os
import socket
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from fsm.problems import Level
from orchestrator.cli.doctor import failed_checks
from orchestrator.cli.environment import command_group, environment
from orchestrator.cli.results import Result, with_result
from orchestrator.cli.setup_steps import changing_host, reporting
from orchestrator.cli.status import wait_until_ok
from orchestrator.cli.status_tables import show
from orchestrator.client.environment import Environment, silence_grpc
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.client.status import fetch_status


@with_result
def join(
    ctx: typer.Context,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="The file that 'bgplb site apply' generated for this host.")
    ],
) -> Result:
    """Join this host to a site: install its files in /etc/bgplb, start its services, and wait until they are healthy.

    Locally modified files are kept and listed. Safe to run again. Delete FILE afterwards: it contains this host's
    private keys.

    \b
    Example:
      bgplb site join gw-a.yaml
    """
    with changing_host(environment(ctx), "install these files and start services") as (env, result):
        from orchestrator.site.setup.bundle import join_with_bundle

        print(f"next: {join_with_bundle(env, file, partial(failed_checks, env))}")
    return result


def sync(ctx: typer.Context) -> None:
    """Keep the manifests and join records the same as on the site's other servers. bgplb-sync.service runs it.

    It reads the private key of the site's CA from standard input.

    \b
    Example:
      bgplb site sync < /etc/bgplb/site/pki/ca.key
    """
    from orchestrator.manifests.shared import WARNINGS_FILE, is_enabled

    env = environment(ctx)
    if not is_enabled(env.etc):
        raise BgplbError(ExitCode.PREREQUISITE, "this host is not one of several servers, so it has nothing to share")
    if sys.stdin.isatty() or not WARNINGS_FILE.parent.is_dir():
        raise BgplbError(ExitCode.PREREQUISITE, "this command runs as a service: start bgplb-sync.service")
    silence_grpc()
    import uvloop

    from orchestrator.process import hardening, log
    from orchestrator.process.progress import with_progress
    from orchestrator.site.shared.daemon import SyncDaemon

    hardening.harden(hardening.Privileges())
    log.configure("info", "json", role="sync", name=os.uname().nodename)
    uvloop.run(with_progress(SyncDaemon(env, sys.stdin.buffer.read(), WARNINGS_FILE).run()))


LISTEN_FD = 3
"""The first descriptor of socket activation (sd_listen_fds(3))."""


def serve(ctx: typer.Context) -> None:
    """Answer 'bgplb join' and 'bgplb renew'. bgplb-join.socket starts it on demand, and it exits when idle.

    It reads the private key of the site's CA from standard input.

    \b
    Example:
      systemd-socket-activate -l 7443 bgplb site serve < /etc/bgplb/site/pki/ca.key
    """
    if (os.environ.get("LISTEN_PID"), os.environ.get("LISTEN_FDS")) != (str(os.getpid()), "1"):
        raise BgplbError(ExitCode.PREREQUISITE, "this command needs one socket from systemd: start bgplb-join.socket")
    silence_grpc()
    import uvloop

    from orchestrator.process import hardening, log
    from orchestrator.process.backup_state import ServerFolders
    from orchestrator.process.progress import with_progress
    from orchestrator.site.join.admission import Admission
    from orchestrator.site.join.endpoint import Endpoint, server_context
    from orchestrator.site.recovery.depot import Depot
    from orchestrator.site.setup.host import utc_now
    from orchestrator.site.shared.secret_files import Inbox

    env = environment(ctx)
    hardening.harden(hardening.Privileges())
    log.configure("info", "json", role="join", name=os.uname().nodename)
    try:
        ca, key = (env.etc / "ca.pem").read_bytes(), sys.stdin.buffer.read()
        tls = server_context(ca, key, utc_now(env))
    except (OSError, ValueError) as error:
        raise BgplbError(ExitCode.BAD_INPUT, f"cannot load the site's CA: {error}") from error
    admission = Admission(env.etc, ca, key, env.clock, partial(utc_now, env))
    depot = Depot(ServerFolders.beside(env.etc), ca)
    endpoint = Endpoint(admission.process, ca, tls, env.clock, Inbox(env.etc, key).put, depot.respond)
    with socket.socket(fileno=LISTEN_FD) as listener:
        uvloop.run(with_progress(endpoint.serve(listener)))


HEALTHY_TIMEOUT_S = 60

app = command_group("Set up all hosts from one site file: run 'apply' on the file, then 'join' on each host.")
app.command("join")(join)
app.command("serve")(serve)
app.command("sync")(sync)


@app.command()
@with_result
def apply(
    ctx: typer.Context,
    description: Annotated[Path, typer.Argument(metavar="FILE", help="The site file, such as site.yaml.")],
) -> Result:
    """Validate a site file and its manifests, and generate what is missing. Existing certificates are kept.

    Next to FILE it creates pki/ (the CA and all certificates), etcd-root.yaml (etcd's root credentials), and machines/
    with one file per host. Copy each file to its host and run 'bgplb site join' there.

    Run it again when all hosts have joined: it updates etcd's users and members, and waits for status OK. Also run it
    after editing the site file: a new host gets its file and its user.

    \b
    Examples:
      bgplb config example site > site.yaml
      bgplb site apply site.yaml
    """
    env = reporting(environment(ctx))
    from orchestrator.site.server import ROOT_LOGIN
    from orchestrator.site.setup.apply import apply_site
    from orchestrator.site.setup.changes import host_changes

    with host_changes(*(description.parent / name for name in ("pki", "machines", ROOT_LOGIN))) as changes:
        step = apply_site(replace(env, note_change=changes.append), description)
    if step:
        print(f"next: {step}")
    else:
        _await_site(env, description.with_name(ROOT_LOGIN))
    return {"changed": bool(changes), "changes": changes}


def _await_site(env: Environment, root_config: Path) -> None:
    """Wait until `bgplb status` is OK, and print it. Raises BgplbError on timeout."""
    status = wait_until_ok(env, lambda: fetch_status(env, None, root_config, None), HEALTHY_TIMEOUT_S)
    show(status, env.wall_ms(), wide=False)
    if status["verdict"]["word"] != Level.OK:
        text = f"not healthy after {HEALTHY_TIMEOUT_S} s: 'bgplb doctor --all' says what to do"
        raise BgplbError(ExitCode.TIMED_OUT, text)
    pool = status["pools"][0]["name"] if status["pools"] else "POOL"
    print(f"\nnext: bgplb verify failover {pool} --connect ADDRESS:PORT")
