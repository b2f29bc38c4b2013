"""`bgplb expose confirm`: lets another device take a backend's place."""

from contextlib import suppress
from ipaddress import ip_address
from typing import Annotated

import typer

from orchestrator.cli.environment import ConfigOption, environment
from orchestrator.cli.results import Result, with_result
from orchestrator.client.errors import BgplbError, ExitCode
lazy from fsm.records.backends import CONFIRM_VERB, is_mac
lazy from orchestrator.client.requests import send_request
lazy from orchestrator.config.problems import quoted


@with_result
def confirm(
    ctx: typer.Context,
    host: Annotated[str, typer.Argument(metavar="HOST", help="The backend's address or name, as given to --to.")],
    mac: Annotated[str, typer.Argument(metavar="MAC", help="The device's MAC address, which 'bgplb status' shows.")],
    config: ConfigOption = None,
) -> Result:
    """Give a backend's clients to the device that now has its address.

    You can also run it before you replace a device. The earlier device may still return.

    \b
    Examples:
      bgplb expose confirm 192.168.1.20 00:00:5e:00:53:02
    """
    if not is_mac(spelled := mac.lower().replace("-", ":")):
        raise BgplbError(ExitCode.BAD_INPUT, f"MAC: {quoted(mac)} is not of the form 00:00:5e:00:53:02")
    with suppress(ValueError):
        host = str(ip_address(host))
    print(send_request(environment(ctx), config, CONFIRM_VERB, host, "bgplb expose confirm", spelled))
    return {"host": host, "mac": spelled}
