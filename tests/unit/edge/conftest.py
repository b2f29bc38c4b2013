"""The shared fixtures that this folder uses."""

from tests.support.agents.fixtures import long_revoke_timeout, net, world

__all__ = ["long_revoke_timeout", "net", "world"]
