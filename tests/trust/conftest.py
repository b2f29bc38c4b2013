"""A fixture that gives a test its own systemd machine."""

from tests.wiring.conftest import box, other

__all__ = ["box", "other"]
