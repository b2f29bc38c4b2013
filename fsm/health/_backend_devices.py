"""Decides whether a new MAC address behind a backend's address is news: another device may now get its clients."""

from dataclasses import dataclass, replace

DAY_MS = 86_400_000
NOTED_DAYS = 7
"""After this long, the new device counts as the backend."""
REMEMBERED_MS, MAX_FORMER = 180 * DAY_MS, 8
"""For how long a device that has left an address stays known, and how many do."""


@dataclass(frozen=True, slots=True)
class Takeover:
    old: str
    new: str
    at_ms: int

    def is_noted(self, now_ms: int) -> bool:
        """A clock that is set back does not prolong the note for ever."""
        return abs(now_ms - self.at_ms) < NOTED_DAYS * DAY_MS


@dataclass(frozen=True, slots=True)
class Holder:
    """The device that has an address. Times are Unix times."""

    mac: str
    former: tuple[tuple[str, int], ...] = ()
    """The MAC addresses that came before it, latest first, and when each left."""
    takeover: Takeover | None = None


def observe(holder: Holder, mac: str, now_ms: int) -> Holder:
    """Return the holder after `mac` has answered for its address.

    An address that floats between devices is news once for each. So is a container that gets a random MAC address at
    every start. Its first change cannot be told from that of a virtual machine or a phone, whose addresses look alike.
    """
    if mac == holder.mac:
        return holder
    former = {each: left_ms for each, left_ms in holder.former if now_ms - left_ms < REMEMBERED_MS}
    takeover = holder.takeover if holder.takeover and holder.takeover.is_noted(now_ms) else None
    keeps_changing = _is_made_up(mac) and _is_made_up(holder.mac) and any(map(_is_made_up, former))
    if takeover and mac == takeover.old:
        takeover = None
    elif mac not in former and not keeps_changing:
        takeover = Takeover(takeover.old if takeover else holder.mac, mac, now_ms)
    left = (holder.mac, now_ms), *(each for each in former.items() if each[0] != mac)
    return replace(holder, mac=mac, former=left[:MAX_FORMER], takeover=takeover)


def _is_made_up(mac: str) -> bool:
    """Whether it is locally administered, instead of assigned by a manufacturer."""
    return mac[1:2] in set("2367abef")
