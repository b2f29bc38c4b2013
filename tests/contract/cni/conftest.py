"""Shares the namespaces of the kernel's contract tests."""

from tests.support.kernel.namespaces import make_namespace as make_namespace
from tests.support.kernel.namespaces import namespace as namespace
