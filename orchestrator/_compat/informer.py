"""Released names of `orchestrator.kube.api.informer`."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

MAX_JSON_DEPTH = 12_000


@contextmanager
def deep_recursion() -> Iterator[None]:
    """Temporarily raise the recursion limit. Since Python 3.12, that does not affect JSON decoders."""
    previous = sys.getrecursionlimit()
    sys.setrecursionlimit(MAX_JSON_DEPTH)
    try:
        yield
    finally:
        sys.setrecursionlimit(previous)
