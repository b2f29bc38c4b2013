"""The shared fixtures of all journeys."""

from tests.support.daemons.fixtures import box, other
from tests.support.lab.fixtures import healthy, no_leftover_measurements, whole_lab

__all__ = ["box", "healthy", "no_leftover_measurements", "other", "whole_lab"]
