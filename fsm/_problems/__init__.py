"""The catalogue of problems: each code's meaning, severity, wording, fix and causes.

Other modules detect a problem and supply its details. docs/reference/problems.md is generated from these tables.
An agent of another version may send a code that is not listed, which then counts as `UNLISTED`.
"""

from fsm._problems.faults import FAULTS as FAULTS
from fsm._problems.faults import FaultKind as FaultKind
from fsm._problems.faults import report_fault as report_fault
from fsm._problems.model import UNLISTED as UNLISTED
from fsm._problems.model import Layer as Layer
from fsm._problems.model import Level as Level
from fsm._problems.model import Part as Part
from fsm._problems.model import Problem as Problem
from fsm._problems.tables import CONDITIONS as CONDITIONS
from fsm._problems.tables import LAYER_FIXES as LAYER_FIXES
from fsm._problems.tables import NOT_READY as NOT_READY
from fsm._problems.tables import OWNER as OWNER
from fsm._problems.tables import PRECONDITIONS as PRECONDITIONS
from fsm._problems.tables import PROBE_FIX as PROBE_FIX
from fsm._problems.tables import REASONS as REASONS
from fsm._problems.tables import condition_problem as condition_problem
from fsm._problems.tables import default_fix as default_fix
from fsm._problems.warnings import WARNINGS as WARNINGS
from fsm._problems.warnings import WarningKind as WarningKind
from fsm._problems.warnings import is_standing as is_standing
