"""The daemons and the command line."""

import fsm  # noqa: F401  (installs the compatibility layer)
