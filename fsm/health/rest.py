"""Decides when an edge's tunnels rest, and which probes a resting tunnel still gets.

While no client sends, nobody waits for a failover, so BFD and the probes may be slow. The first packet that stays
unanswered still starts a detour (`fsm.health.silence`), and clients that keep sending restore the normal timers.

Pure.
"""

from collections.abc import Iterable
from math import inf

from fsm.health.silence import Hearing
from fsm.records import EdgePool, TunnelConfig
from fsm.types import PROFILES

REST_AFTER_S = 30.0
"""How long all tunnels must have been clean and quiet."""
BFD_INTERVAL_MS, EDGE_BFD_INTERVAL_MS = 1000, 5000
"""How often a gateway sends, and how often its edge does. Only the gateway's packets decide anything."""
SURVIVED_STALL_S = 0.65
"""The normal timers outlast any stall of about this length, and so must those at rest."""
MAX_QUIET_TICKS = 2
"""A gateway must get a packet in every third tick: after a second without one, it takes itself for isolated."""
MAX_SKIPPED_TICKS = 4
"""The gateways' last replies must stay close enough to tell a shared outage."""


def may_rest(config: TunnelConfig, pools: Iterable[EdgePool]) -> bool:
    """Return whether a slow failover harms no client, because a detour serves them meanwhile.

    BFD must stay quick where the gateways act on it too, and for outbound traffic, which starts no detour. So it must
    with a quicker profile than `wan`, whose site is idle only to spare a filling etcd.
    """
    if config.bfd_interval_ms < PROFILES["wan"].interval_ms:
        return False
    if config.independent_edges or config.on_store_loss != "hold":
        return False
    return not any(pool.source_nat or pool.egress or (pool.plans and pool.detour is None) for pool in pools)


def session_ends_s(hearing: Hearing) -> float:
    """Return when the slow session of a gateway that is proven silent counts as down, two intervals before BFD says so.

    It must have missed one whole interval: after a router has forgotten its NAT mappings, only the gateway's own next
    packet restores the tunnel. Most of that interval may have passed before a stall began, so that is waited for too.
    """
    if hearing.silence is None:
        return inf
    jitter_s = hearing.timeout_s - hearing.shortest_s
    own_packet_due_s = hearing.silence.since_s + BFD_INTERVAL_MS / 1000 + jitter_s
    return max(own_packet_due_s, hearing.silence.probed_s + SURVIVED_STALL_S + hearing.timeout_s)


class RestingProbes:
    """Picks the ticks of the probe interval in which a resting tunnel is probed."""

    def __init__(self) -> None:
        self._sent = self._received = self._quiet_ticks = self._skipped_ticks = 0

    def skips(self, sent: int, received: int, *, is_resting: bool) -> bool:
        """Return whether this tick needs no probe. Call it in every tick, with the tunnel's packet counters."""
        has_sent, has_received = sent != self._sent, received != self._received
        self._sent, self._received = sent, received
        self._quiet_ticks = 0 if has_sent else self._quiet_ticks + 1
        is_unanswered = has_sent and not has_received
        is_due = is_unanswered or self._quiet_ticks >= MAX_QUIET_TICKS or self._skipped_ticks >= MAX_SKIPPED_TICKS
        self._skipped_ticks = self._skipped_ticks + 1 if is_resting and not is_due else 0
        return self._skipped_ticks > 0
