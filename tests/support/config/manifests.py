"""Reads manifests from text."""

from collections.abc import Mapping

from orchestrator.manifests.loader import Intent, read_intent

GROUP = "EdgeGateway/edge-gateway"


def read(files: Mapping[str, str], lease_ttl_ms: int = 3000) -> Intent:
    """Parse manifest texts into an intent."""
    return read_intent({name: text.encode() for name, text in files.items()}, "/etc/intent", lease_ttl_ms)


def refusal(files: Mapping[str, str]) -> list[str]:
    """The reported errors. A rejected folder yields no objects."""
    intent = read(files)
    assert not intent.ok
    assert intent.pools == ()
    assert intent.edge_gateways == ()
    return [str(problem) for problem in intent.problems]
