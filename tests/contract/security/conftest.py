"""A fixture that gives a test its own systemd machine."""

from tests.support.daemons.fixtures import box, other

__all__ = ["box", "other"]
