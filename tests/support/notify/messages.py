"""Events whose text a receiver might take for markup, and a receiver's URL."""

from dataclasses import replace

from orchestrator.notify.events import Event, Move, message

MARKUP = "<b>x</b> <!channel> @everyone [a](http://example.net) *y*\r\nBcc: other@example.net"
MOVE = Move("gw-a", "gw-b", "bfd down", ("web",))
EVENT = Event(
    "id-1", "change", "2030-01-02T03:04:05.678Z", "vps", "DEGRADED", "OK", "1 of 1", ("gw-a is dead",), (MOVE,)
)
HOSTILE = message(replace(EVENT, reasons=(MARKUP,), moves=()))


def mail_url(server, scheme="mailto", more=""):
    return f"{scheme}://user:hunter2@example.net:{server.port}?smtp=127.0.0.1&to=me@example.net{more}"
