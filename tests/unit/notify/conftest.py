"""The shared fixtures that this folder uses."""

from tests.support.notify.fixtures import web

__all__ = ["web"]
