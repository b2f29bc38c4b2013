"""`bgplb manifests` with single files, standard input and skipped files."""

from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from fsm.records import EgressPolicySpec, Identity
from orchestrator.cli.main import app
from tests.support.cli.exposing import POOL
from tests.support.cli.fakes import KEYS, FakeSite
from tests.support.cli.fixtures import Run
from tests.support.config.texts import EDGE_GATEWAY


def test_manifests_check_accepts_a_file_that_refers_to_another(bgplb: Run, tmp_path: Path) -> None:
    path = tmp_path / "pool.yaml"
    path.write_text(POOL)
    assert bgplb("manifests", "check", str(path)).stdout.splitlines() == [
        f"note: {path}: EIPPool/external-ip-pool-1 needs EdgeGateway/edge-gateway, which is not in this file",
        f"{path}: good: 1 EIPPool, 0 EdgeGateway",
    ]


@pytest.mark.parametrize("masquerade", [False, True])
@pytest.mark.parametrize("session_addresses", [[], ["192.168.1.250"]])
def test_manifests_check_names_a_backend_that_needs_a_return_route(bgplb, tmp_path, masquerade, session_addresses):
    pool = yaml.safe_load(POOL)
    forward = {"address": "192.0.2.10", "protocol": "TCP", "port": 22, "to": "192.168.1.20", "masquerade": masquerade}
    pool["spec"] |= {"forwards": [forward], "sessionAddresses": session_addresses}
    (tmp_path / "pool.yaml").write_text(yaml.safe_dump(pool))
    result = bgplb("manifests", "check", str(tmp_path / "pool.yaml"))
    assert result.exit_code == 0, result.stderr
    is_named = "EIPPool/external-ip-pool-1 has masquerade: false, so 192.168.1.20 must route" in result.stderr
    assert is_named == (bool(session_addresses) and not masquerade)


def test_manifests_check_reads_standard_input(cli_site: FakeSite) -> None:
    for text, code in ((EDGE_GATEWAY, 0), (EDGE_GATEWAY.replace("64512", "064512"), 3), ("", 3)):
        result = CliRunner().invoke(app, ["manifests", "check", "-"], input=text, obj=cli_site.environment)
        assert result.exit_code == code and "standard input: " in result.output


def test_manifests_apply_refuses_to_prune_a_pool_whose_file_is_in_a_subfolder(
    bgplb: Run, cli_site: FakeSite, tmp_path: Path
) -> None:
    folder = tmp_path / "manifests"
    (folder / "pools").mkdir(parents=True)
    (folder / "gateway.yaml").write_text(EDGE_GATEWAY)
    (folder / "pools/pool.yaml").write_text(POOL)
    (folder / "pools/retired.yaml").write_text(POOL.replace("pool-1", "pool-0"))
    result = bgplb("manifests", "apply", str(folder), "--prune")
    assert (result.exit_code, cli_site.leader.requests) == (6, [])
    assert "pools/pool.yaml: EIPPool/external-ip-pool-1: kept unchanged" in result.stderr

    (folder / "pool.yaml").write_text(POOL)
    assert bgplb("manifests", "apply", str(folder)).stdout.splitlines() == [
        "note: pools/pool.yaml: skipped: files in subfolders are not applied",
        "note: pools/retired.yaml: skipped: files in subfolders are not applied",
        "accepted",
    ]


def test_an_object_only_in_a_skipped_file_is_a_warning_or_with_strict_an_error(bgplb, tmp_path):
    folder = tmp_path / "strict"
    folder.mkdir()
    (folder / "web.yaml").write_text(bgplb("config", "example", "manifests").stdout)
    (folder / "web.txt").write_text((folder / "web.yaml").read_text())
    assert bgplb("manifests", "check", "--strict", str(folder)).exit_code == 0
    (folder / "p.json").write_text('{"kind": "EIPPool", "metadata": {"name": "typo"}, "spec": {"gatewayref": "x"}}')
    for options, code in (((), 0), (("--strict",), 3)):
        result = bgplb("manifests", "check", *options, str(folder))
        assert result.exit_code == code
        assert "EIPPool/typo is not applied, because p.json is skipped" in result.stderr


def test_manifests_apply_prunes_an_egress_policy_and_reports_if_it_is_not_deleted(bgplb, cli_site, tmp_path):
    folder = tmp_path / "manifests"
    folder.mkdir()
    (folder / "all.yaml").write_text(f"{EDGE_GATEWAY}---\n{POOL}")
    cli_site.put(KEYS.spec("NetworkEgressPolicy", "default.old"), EgressPolicySpec("default.old", "vpc", "eth"))
    result = bgplb("manifests", "apply", str(folder), "--prune")
    assert (result.exit_code, [each.verb for each in cli_site.leader.requests]) == (7, ["prune"])
    assert "not deleted within 10 s: NetworkEgressPolicy/default.old" in result.stderr


def test_manifests_check_rejects_a_session_address_used_by_a_gateway_or_another_pool(bgplb, cli_site, tmp_path):
    folder = tmp_path / "manifests"
    folder.mkdir()
    pool = f"{POOL}  sessionAddresses: [10.10.0.200]\n"
    (folder / "all.yaml").write_text(f"{EDGE_GATEWAY}---\n{pool}")
    assert bgplb("manifests", "check", str(folder)).exit_code == 0

    cli_site.put(KEYS.spec("Identity", "node.gw-b"), Identity("node", "gw-b", "key", "10.10.0.200"))
    for command in ("check", "apply"):
        result = bgplb("manifests", command, str(folder))
        assert result.exit_code == 3 and "the LAN address of the gateway gw-b" in result.stderr

    (tmp_path / "cli.yaml").unlink()
    (folder / "two.yaml").write_text(pool.replace("pool-1", "pool-2").replace("2.0/26", "2.64/26"))
    result = bgplb("manifests", "check", str(folder))
    assert (result.exit_code, result.stdout) == (3, "")
    assert "two.yaml: EIPPool/external-ip-pool-2: spec.sessionAddresses[0]: value '10.10.0.200'" in result.stderr
