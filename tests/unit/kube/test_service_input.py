"""Tenants' objects are cheap to process, even at the API server's size limit."""

import json
import time
from collections.abc import Callable
from typing import Any

import pytest

from orchestrator.kube.api.informer import LineSplitter
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, POOL_ANNOTATION, WAITING, Service, read_service
from orchestrator.kube.services.service_annotations import pending_reason

HEAD = {"name": "shop", "namespace": "web", "uid": "u", "resourceVersion": "7"}
MAX_OBJECT_BYTES = 3 * 2**19
"""What a cluster stores by default."""


def text(metadata: dict[str, Any], spec: dict[str, Any], status: dict[str, Any]) -> bytes:
    value = {"metadata": HEAD | metadata, "spec": spec, "status": status}
    return json.dumps(value, separators=(",", ":")).encode()


def typical_service() -> bytes:
    """A Service with the metadata that kubectl and controllers add."""
    written = {"manager": "kubectl", "fieldsV1": {"f:spec": {f"f:{n}": {} for n in range(40)}}}
    annotations = {POOL_ANNOTATION: "web", "kubectl.kubernetes.io/last-applied-configuration": "x" * 800}
    given = {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}
    return text({"annotations": annotations, "managedFields": [written] * 3}, {"ports": [{"port": 80}]}, given)


HOSTILE: dict[str, Callable[[int], bytes]] = {
    "a name": lambda n: text({"annotations": {POOL_ANNOTATION: "x" * n}}, {}, {}),
    "addresses": lambda n: text({"annotations": {ADDRESSES_ANNOTATION: "192.0.2.1," * (n // 10)}}, {}, {}),
    "annotations": lambda n: text({"annotations": {f"a{i}": "" for i in range(n // 12)}}, {}, {}),
    "labels": lambda n: text({"labels": {f"a{i}": "" for i in range(n // 12)}}, {}, {}),
    "writers": lambda n: text({"managedFields": [{"manager": "m"}] * (n // 16)}, {}, {}),
    "ports": lambda n: text({}, {"ports": [{"port": i} for i in range(n // 16)]}, {}),
    "selectors": lambda n: text({}, {"selector": {f"a{i}": "" for i in range(n // 12)}}, {}),
    "given": lambda n: text({}, {}, {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}] * (n // 20)}}),
    "conditions": lambda n: text({}, {}, {"conditions": [{"type": WAITING, "message": "x" * n}]}),
}


def process_service(data: bytes) -> Service:
    """Run a Service through every processing step."""
    found = read_service(data)
    used = AddressesInUse()
    used.update("web/shop", frozenset(), found.addresses)
    pending_reason(found, None, used, ("", ""), "")
    return found


def best_duration_s(data: bytes, times: int) -> float:
    """The shortest duration of several runs."""
    found = []
    for _ in range(10):
        begin = time.thread_time()
        for _ in range(times):
            process_service(data)
        found.append((time.thread_time() - begin) / times)
    return min(found)


@pytest.mark.benchmark
@pytest.mark.parametrize("kind", HOSTILE)
def test_parsing_a_hostile_service_costs_time_proportional_to_its_size(kind: str) -> None:
    usual, hostile = typical_service(), HOSTILE[kind](MAX_OBJECT_BYTES * 9 // 10)
    assert MAX_OBJECT_BYTES / 2 < len(hostile) <= MAX_OBJECT_BYTES
    longer, larger = best_duration_s(hostile, 1) / best_duration_s(usual, 50), len(hostile) / len(usual)
    # A mapping of 100,000 entries misses the CPU's caches. Quadratic work would take hundreds of times as long.
    assert longer < 6 * larger, f"it is {larger:.0f} times as large and takes {longer:.0f} times as long"


@pytest.mark.parametrize("kind", HOSTILE)
def test_parsed_service_size_is_bounded(kind: str) -> None:
    small, large = (len(repr(read_service(HOSTILE[kind](size)))) for size in (10_000, 200_000))
    assert large <= small < 2000


def test_overlong_pool_annotation_matches_no_pool() -> None:
    """A pool has 63 characters at most, so that a longer name that begins like its own is another one."""
    assert read_service(text({"annotations": {POOL_ANNOTATION: "x" * 64}}, {}, {})).pool != "x" * 63


def test_a_watch_line_of_any_length_is_read() -> None:
    wanted = [b"a", b"x" * 2 * MAX_OBJECT_BYTES, b"b"]
    lines, data = LineSplitter(), b"\n".join((*wanted, b"unfinished"))
    pieces = [data[at : at + 1000] for at in range(0, len(data), 1000)]
    assert [line for piece in pieces for line in lines.feed(piece)] == wanted


def with_ranges(*last: str) -> Service:
    others = [f"10.{n >> 8}.{n & 255}.0/24" for n in range(5000)]
    return read_service(text({}, {"ports": [{"port": 80}], "loadBalancerSourceRanges": [*others, *last]}, {}))


@pytest.mark.parametrize(
    ("last", "check", "unspecified", "everyone"),
    [
        ("169.254.77.2/32", (4,), (), ()),
        (" 169.254.77.3/31 ", (4,), (), ()),
        ("169.254.77.3/32", (), (), ()),
        ("fd00::/8", (6,), (), ()),
        ("0.0.0.0/32", (), (4,), ()),
        ("::/0", (6,), (6,), (6,)),
        ("0.0.0.0/-1", (), (), ()),
        ("169.254.77.2/33", (), (), ()),
        ("nonsense/0", (), (), ()),
    ],
)
def test_the_last_of_many_source_ranges_counts(
    last: str, check: tuple[int, ...], unspecified: tuple[int, ...], everyone: tuple[int, ...]
) -> None:
    found = with_ranges(last)
    assert (found.admits_check, found.admits_unspecified, found.admits_all) == (check, unspecified, everyone)
    assert found.ranges_checksum != with_ranges().ranges_checksum
