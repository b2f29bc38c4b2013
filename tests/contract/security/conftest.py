"""The shared fixtures that this folder uses."""

from tests.support.daemons.fixtures import box, other

__all__ = ["box", "other"]
