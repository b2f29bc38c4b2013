"""Chooses a name's client. Each is imported only once a name uses it."""

from fsm.ports import Clock
from orchestrator.notify.servers._providers import Client
from orchestrator.notify.servers.settings import DnsName


def new_client(settings: DnsName, clock: Clock) -> Client:
    """Create the client. Its imports and CA certificates take too long for the leader's event loop."""
    if settings.hook:
        from orchestrator.notify.servers._providers.hook import Hook

        return Hook(settings, clock)
    if settings.provider:
        from orchestrator.notify.servers._providers.cloudflare import Cloudflare

        return Cloudflare(settings, clock)
    from orchestrator.notify.servers.rfc2136 import NameServer

    return NameServer(settings)
