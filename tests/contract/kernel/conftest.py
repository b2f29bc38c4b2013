"""The shared fixtures that this folder uses."""

from tests.support.kernel.namespaces import key_file, make_namespace, namespace

__all__ = ["key_file", "make_namespace", "namespace"]
