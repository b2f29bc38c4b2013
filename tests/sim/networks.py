"""Trials on long and congested paths, in which the number of moves is known beforehand."""

from tests.sim.row_coverage import Step
from tests.sim.trial import Task

RTTS_MS = (0, 40, 160, 300)
LONG_DURATION_SCALE = 6.0

CASES = {
    "idle": (0, (Step("clock_step"),)),
    "power cut": (1, (Step("power_cut", 3.0, "owner", duration_scale=2.0),)),
    "power cut without a leader": (
        1,
        (Step("kill_all_orchestrators", 3.0, duration_scale=LONG_DURATION_SCALE), Step("power_cut", 3.5, "owner")),
    ),
    "saturated": (0, (Step("saturate", 3.0, "owner", duration_scale=4.0),)),
    "power cut under load": (
        1,
        (Step("saturate", 3.0, "owner", duration_scale=4.0), Step("power_cut", 8.0, "owner", duration_scale=3.0)),
    ),
    "one-way cut under load": (
        1,
        (Step("saturate", 3.0, "owner", duration_scale=4.0), Step("gateway_inbound_cut", 8.0, "owner")),
    ),
    "blips": (0, tuple(Step("blip", 3.0 + 7.013 * number) for number in range(7))),
    "edge agent restarts": (0, (Step("kill_agent", 3.0, "edge"),)),
}


def network_task(case, seed):
    moves, way = CASES[case]
    return Task(seed, steps=way, rtt_ms=RTTS_MS[seed % len(RTTS_MS)], moves=moves)
