"""Passes a patch of a released function on to the code that has taken over from its caller.

Each is called with the function's new value, and again with the old one when the patch ends.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any


def pool_desired(function: Callable[..., Any]) -> None:
    from fsm.kinds import KINDS

    KINDS["pool"] = replace(KINDS["pool"], desired=function)


def listening(function: Callable[..., Any]) -> None:
    import asyncio

    from orchestrator.site.etcd.members import probe_port
    from orchestrator.site.setup import apply

    async def patched(*arguments: Any) -> Any:
        return await asyncio.to_thread(function, *arguments)

    is_original = getattr(function, "__module__", "").startswith("orchestrator.")
    vars(apply)["probe_port"] = probe_port if is_original else patched


def attempt(function: Callable[..., Any]) -> None:
    from dataplane.probe import service
    from orchestrator.agents.node import service_checks

    async def patched(*arguments: Any) -> service.CheckResult:
        return service.CheckResult(await function(*arguments))

    is_original = getattr(function, "__globals__", None) is vars(service)
    vars(service_checks)["run_check"] = service.run_check if is_original else patched
