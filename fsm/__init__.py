"""The pure failover logic: state machines, gateway health, placement and desired state. No I/O, clock or randomness."""

from fsm import _compat  # noqa: F401  (installs the compatibility layer)
