"""`bgplb container`: the command of a gateway container."""

import os
import sys

import typer

from orchestrator.cli import join
from orchestrator.cli.environment import environment
from orchestrator.cli.imports import import_structlog_without_rich
from orchestrator.cli.setup_steps import OpenFirewallOption, reporting
from orchestrator.client.errors import BgplbError


def container(
    ctx: typer.Context,
    server: join.ServerArgument,
    token: join.TokenOption = None,
    name: join.NameOption = None,
    lan_address: join.LanAddressOption = None,
    targets: join.TargetsOption = None,
    open_firewall: OpenFirewallOption = False,
    allowed_targets: join.AllowedTargetsOption = None,
) -> None:
    """Join a server and run a gateway, as the command of a Podman or Docker container.

    It takes the options of 'bgplb join', and needs the token only at its first start. On SIGTERM it hands its pools
    over, then removes its tunnels, routes and firewall rules. docs/guides/container.md has the container's own options.

    \b
    Example:
      bgplb container 203.0.113.10 --open-firewall
    """
    import_structlog_without_rich()
    env = reporting(environment(ctx))
    from orchestrator.daemons.container import agent_settings, back_off, own_host, run_gateway
    from orchestrator.process import log
    from orchestrator.site.errors import expected_errors
    from orchestrator.site.setup.container import joined

    os.environ.pop(join.TOKEN_VARIABLE, None)  # no child needs it
    log.configure("info", "json", role="container", name=name or "")
    try:
        with expected_errors(), own_host(env.etc):
            options = join.parse_options(server, token, name, lan_address, targets, open_firewall, allowed_targets)
            with joined(env, options, agent_settings(env.etc)) as has_rules:
                code = run_gateway(env.etc / "node-agent.yaml", watch_firewall=has_rules)
    except BgplbError as error:
        print(*(f"bgplb: {line}" for line in str(error).splitlines()), sep="\n", file=sys.stderr, flush=True)
        code = error.code
    if code:
        back_off()
    raise typer.Exit(code)
