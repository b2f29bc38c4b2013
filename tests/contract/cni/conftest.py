"""The shared fixtures that this folder uses."""

from tests.support.kernel.namespaces import make_namespace, namespace

__all__ = ["make_namespace", "namespace"]
