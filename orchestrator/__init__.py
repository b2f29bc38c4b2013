"""The daemons and the command line."""

import dataplane.aliases  # noqa: F401  (installs the import hook)
