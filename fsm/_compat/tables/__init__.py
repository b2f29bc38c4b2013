"""The tables of released names. `fsm._compat` describes their format."""

from fsm._compat.tables import adapters, agents, core, lab, orchestrator
from fsm._compat.tables.imports import IMPORTS
from fsm._compat.tables.lengths import LENGTHS
from fsm._compat.tables.modules import MODULES, PATCHES, SPLIT

__all__ = ["IMPORTS", "LENGTHS", "MODULES", "NAMES", "PATCHES", "SPLIT"]

NAMES = adapters.NAMES | agents.NAMES | core.NAMES | lab.NAMES | orchestrator.NAMES
