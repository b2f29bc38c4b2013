"""The limits on pools, prefixes and file size, and the cost of reading a large folder again."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from orchestrator.config import yaml_text
from orchestrator.config.cli import CliConfig
from orchestrator.config.files import parse
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.problems import MAX_PROBLEMS, ConfigError
from orchestrator.config.yaml_text import MAX_BYTES, documents
from orchestrator.manifests import limits, loader
from orchestrator.manifests.folder import read_folder
from orchestrator.manifests.loader import ParseCache, read_intent, read_objects
from orchestrator.manifests.manifests import API_VERSION, EIPPool
from orchestrator.site.description import Site
from tests.support.config.texts import EDGE_GATEWAY

GROUP = yaml.safe_load(EDGE_GATEWAY)


def pool(n: int) -> dict[str, Any]:
    spec = {"addresses": [f"198.18.0.{n}/32", f"2001:db8::{n}/128"], "gatewayRef": GROUP["metadata"]["name"]}
    return {"apiVersion": API_VERSION, "kind": "EIPPool", "metadata": {"name": f"pool-{n}"}, "spec": spec}


def files(count: int) -> dict[str, bytes]:
    pools = {f"pool-{n}.yaml": yaml.safe_dump(pool(n)).encode() for n in range(1, count + 1)}
    return {"group.yaml": EDGE_GATEWAY.encode(), **pools}


def test_the_documented_limits_hold_ten_thousand_dual_stack_pools() -> None:
    assert 10_000 < limits.MAX_POOLS <= limits.MAX_GROUP_PREFIXES // 2
    page = (Path(__file__).parents[3] / "docs/reference/input.md").read_text()
    for stated in (f"{limits.MAX_POOLS:,}", f"{limits.MAX_GROUP_PREFIXES:,}", f"{limits.MAX_FILE_BYTES >> 20} MiB"):
        assert f"| {stated} |" in page


@pytest.mark.parametrize(
    ("limit", "most", "error"),
    [("MAX_POOLS", 3, "at most 3 pools in an installation"), ("MAX_GROUP_PREFIXES", 7, "at most 7 prefixes")],
)
def test_pools_beyond_a_limit_are_rejected_newest_first(
    monkeypatch: pytest.MonkeyPatch, limit: str, most: int, error: str
) -> None:
    monkeypatch.setattr(limits, limit, most)
    assert read_intent(files(3), "folder").ok
    (problem,) = read_intent(files(6), "folder").problems
    assert str(problem).startswith("pool-4.yaml: EIPPool/pool-4")
    assert error in str(problem)

    from_cluster = read_objects([("", GROUP), *(("", pool(n)) for n in range(6, 0, -1))])
    assert [spec.name for spec in from_cluster.pools] == ["pool-4", "pool-5", "pool-6"], "the oldest stay"
    assert set(from_cluster.refused) == {("EIPPool", f"pool-{n}") for n in (1, 2, 3)}


def test_a_manifest_may_be_larger_than_a_configuration_file(tmp_path: Path) -> None:
    path = tmp_path / "group.yaml"
    path.write_text(EDGE_GATEWAY + "#" * MAX_BYTES + "\n---\n" + yaml.safe_dump(pool(1)))
    assert len(read_folder(tmp_path).pools) == 1
    (tmp_path / ".hidden.yaml").write_text("#" * MAX_BYTES + "\n" + yaml.safe_dump(pool(2)))
    assert [each.objects for each in read_folder(tmp_path).skipped] == [None], "it may hold a pool, so none is deleted"
    path.write_text(EDGE_GATEWAY + "#" * limits.MAX_FILE_BYTES)
    (problem,) = read_folder(tmp_path).problems
    assert "larger than 16777216 bytes; split it" in str(problem)


def test_manifest_cache_reparses_only_changed_files(monkeypatch: pytest.MonkeyPatch) -> None:
    cache, parsed = ParseCache(), list[bytes]()
    read_intent(files(3), "folder", cache=cache)
    changed = {**files(2), "pool-2.yaml": yaml.safe_dump({**pool(9), "metadata": {"name": "pool-2"}}).encode()}
    expected = read_intent(changed, "folder")

    def counted(data: bytes, **options: Any) -> Any:
        parsed.append(data)
        return documents(data, **options)

    monkeypatch.setattr(loader, "documents", counted)
    assert read_intent(changed, "folder", cache=cache) == expected
    assert parsed == [changed["pool-2.yaml"]]
    assert cache.files.keys() == changed.keys()
    assert "EIPPool/pool-3" not in cache.objects


@pytest.mark.parametrize(("limit", "most"), [("MAX_POOLS", 3), ("MAX_GROUP_PREFIXES", 7)])
def test_manifest_parsing_stops_once_the_pool_or_prefix_limit_is_exceeded(monkeypatch, limit, most):
    text = yaml.safe_dump_all([GROUP, *map(pool, range(1, 6))]).encode()
    monkeypatch.setattr(limits, limit, most)
    monkeypatch.setattr(EIPPool, "model_validate", None)
    cache = ParseCache()
    for _ in range(2):
        (problem,) = read_intent({"a.yaml": text + b"---\n{{{", "b.yaml": b"{{{"}, "folder", cache=cache).problems
        assert str(problem).startswith("a.yaml: EIPPool/pool-4")
    assert loader.read_single("a.yaml", text).problems == (problem,)


def test_each_pool_with_a_conflicting_port_mapping_gives_one_error_and_errors_are_capped():
    pools = [pool(n) for n in range(1, 101)]
    for each in pools:
        each["spec"]["portMappings"] = [{"protocol": "TCP", "port": 443, "to": each["spec"]["addresses"][0][:-3]}]
    *listed, rest = read_intent({"a.yaml": yaml.safe_dump_all([GROUP, *pools]).encode()}, "folder").problems
    assert [each.object for each in listed] == [f"EIPPool/pool-{n + 2}" for n in range(MAX_PROBLEMS)]
    assert str(rest) == f"and {99 - MAX_PROBLEMS} more errors"

    pools[0]["spec"] |= {f"field{n}": n for n in range(100)}
    from_cluster = read_objects([("", each) for each in (GROUP, *pools)])
    assert [spec.name for spec in from_cluster.pools] == ["pool-2"]
    assert len(from_cluster.refused["EIPPool", "pool-1"]) == MAX_PROBLEMS + 1


ENTRIES = {
    "block list": (lambda n: "# x\na:\n  b:\n" + "  - x\n" * n, "line 4: this list or mapping"),
    "flow list": (lambda n: f"a: [{'x,' * n}]", "line 1: this list or mapping"),
    "mapping": (lambda n: "".join(f"k{i}: []\n" for i in range(n)), "line 1: this list or mapping"),
    "documents": (lambda n: "---\na: b\n" * n, "line 42: the file"),
    "JSON list": (lambda n: json.dumps({"a": ["x"] * n}), "line 1: this list or mapping"),
    "JSON documents": (lambda n: '{"a": 1}\n' * n, "line 21: the file"),
}


@pytest.mark.parametrize("form", ENTRIES)
def test_too_many_entries_are_refused_before_any_is_built(monkeypatch: pytest.MonkeyPatch, form: str) -> None:
    text, error = ENTRIES[form]
    monkeypatch.setattr(yaml_text, "MAX_ENTRIES", 20)
    assert documents(text(20).encode())
    monkeypatch.setattr(yaml_text, "_Builder", None)
    with pytest.raises(yaml_text.YamlError, match=f"{error} has more than 20 "):
        documents(text(21).encode())


def addresses(count: int) -> list[str]:
    return [f"10.0.{n // 250}.{n % 250 + 1}" for n in range(count)]


SITE = {"orchestrators": [{"name": "orch", "address": "192.0.2.1"}], "edges": ["edge"], "gateways": []}
NODE = {"name": "gw-a", "etcd": {"endpoints": ["http://127.0.0.1:2379"]}, "lan": {"address": "10.9.0.1"}}
LISTS = {
    "etcd.endpoints": (64, lambda n: (CliConfig, {"etcd": {"endpoints": [f"http://{x}:2379" for x in addresses(n)]}})),
    "lan.targets": (256, lambda n: (NodeAgentConfig, NODE | {"lan": {"address": "10.9.0.1", "targets": addresses(n)}})),
    "allowed_targets": (4096, lambda n: (NodeAgentConfig, NODE | {"allowed_targets": addresses(n)})),
    "tunnel_filter.allow": (4096, lambda n: (NodeAgentConfig, NODE | {"tunnel_filter": {"allow": addresses(n)}})),
    "edges": (1024, lambda n: (Site, SITE | {"edges": [f"edge-{i}" for i in range(n)]})),
    "gateways": (
        1024,
        lambda n: (Site, SITE | {"gateways": [{"name": f"gw-{i}", "address": x} for i, x in enumerate(addresses(n))]}),
    ),
}


@pytest.mark.parametrize("field", LISTS)
def test_lists_of_a_configuration_have_their_documented_limit(field: str) -> None:
    limit, make = LISTS[field]

    def read(count: int) -> None:
        model, content = make(count)
        parse(json.dumps(content).encode(), model, "file.yaml")

    read(limit)
    with pytest.raises(ConfigError, match=rf"file.yaml: {field}: .*at most {limit}"):
        read(limit + 1)
    page = (Path(__file__).parents[3] / "docs/reference/input.md").read_text()
    assert any(f"`{field}`" in line and f"| {limit:,}" in line for line in page.splitlines())
