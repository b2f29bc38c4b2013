"""The capabilities with which daemons announce the kinds of idle mode that they support."""

SEVERAL_EDGES_CAPABILITY = "idle-edges"
"""It can also be idle on a site with several edges."""
STABLE_CAPABILITY = "idle-stable"
"""It can also be idle during a lasting fault, and beside other orchestrators that are."""
