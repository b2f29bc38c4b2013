"""The clients that change a name's records. Each is imported only once a name uses it."""

from collections.abc import Callable, Set
from typing import Protocol

from fsm.ports import Clock
from orchestrator.notify.servers.settings import DnsName

CLOUDFLARE_MIN_TTL_S = 60
Decide = Callable[[Set[str]], Set[str]]


class DnsError(Exception):
    """The name server did not do what was asked. The text has no secret, and is the same for the same cause."""


class Client(Protocol):
    """The client for one name. All methods raise DnsError."""

    seen_ttls_s: set[int]
    """The TTLs of the records that the last `converge` read."""

    async def converge(self, decide: Decide, own: Set[str]) -> tuple[Set[str], Set[str]]:
        """Replace the name's addresses with `decide(addresses)`, and repair the TTL of `own`. Returns (old, new)."""

    async def read(self) -> object:
        """Read the name's records."""

    async def check(self) -> None:
        """Test the permission to change the records, as far as that is possible without a change."""

    async def check_storage(self) -> None:
        """Run the tests that are too costly to repeat, and may make harmless changes."""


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
