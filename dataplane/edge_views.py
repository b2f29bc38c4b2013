"""Datagrams in which a gateway tells a server which edges it reaches. Like owner notices, they need no etcd."""

from collections.abc import Callable
from contextlib import suppress

import msgspec

from dataplane import _nesting
from dataplane.owner_notices import TunnelSocket
from fsm.records.reports import EdgeView

PORT = 3778
INTERVAL_S = 1.0
"""A gateway repeats its view this often unless the site is idle, and sends it at once when it changes."""
_MAGIC = b"bgv1"


class ViewChannel(TunnelSocket):
    """One end of a tunnel. Received views go to `on_view`, or are discarded without it."""

    def __init__(self, device: str, local: str, remote: str, on_view: Callable[[EdgeView], None] | None = None) -> None:
        super().__init__(device, local, remote, PORT)
        self._on_view = on_view

    def send(self, view: EdgeView | None = None) -> None:
        """Send a view, or a keepalive that opens this host's stateful firewall."""
        fields = {key: names for key, names in msgspec.to_builtins(view).items() if names} if view else None
        self._send([_MAGIC + (b"" if fields is None else msgspec.json.encode(fields))])

    def _receive(self, data: bytes) -> None:
        if self._on_view and data.startswith(_MAGIC):
            with suppress(msgspec.MsgspecError, UnicodeError):
                self._on_view(_nesting.decode(data.removeprefix(_MAGIC), EdgeView))
