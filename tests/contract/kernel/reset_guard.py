"""Installs an edge's reset guard."""

from dataplane.kernel import LinuxKernel
from dataplane.model import TABLE_MAIN, KernelState
from tests.support.kernel.namespaces import converge


async def install(edge, rules):
    kernel = LinuxKernel.of(edge)
    try:
        await converge(kernel, KernelState(rules=rules), [TABLE_MAIN])
        assert await converge(kernel, KernelState(rules=rules), [TABLE_MAIN]) == (), "the rules read back as written"
    finally:
        await kernel.close()
