"""The shared fixtures that this folder uses."""

from tests.support.daemons.fixtures import box, etcd, other

__all__ = ["box", "etcd", "other"]
