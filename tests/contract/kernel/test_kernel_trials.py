"""Setup and doctor try the kernel's features. A wrapper around nft stands in for the missing modules."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dataplane import kernel_needs
from dataplane.host.namespace import in_namespace
from dataplane.kernel_needs import EDGE, EGRESS, GATEWAY, TENANTS, remedy
from dataplane.nft import egress, tunnel_filter
from dataplane.nft.features import CT_MARK, FEATURES, JHASH, used_by
from dataplane.nft.rules import EdgeRules, GatewayRules, MarkedTunnel
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.egress import Egress
from orchestrator.config.files import load
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.doctor.finding import Severity
from orchestrator.doctor.host import check_kernel
from orchestrator.site.environment import SetupEnv
from orchestrator.site.preflight import check_agents_kernel, check_node_kernel
from tests.support.kernel import feature_oracle
from tests.support.kernel.namespaces import need
from tests.support.kernel.refusing_nft import refusing_nft

FABRIC = {
    "interface": "eth1",
    "router": "2001:db8::1",
    "segments": "2001:db8:5000::/36",
    "locator": "2001:db8:5001::/48",
}
MODELS = {"edge-agent": EdgeAgentConfig, "node-agent": NodeAgentConfig}
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _programs():
    need("nft", "ip")


@pytest.fixture
def messages():
    return []


@pytest.fixture
def env(tmp_path, messages):
    (etc := tmp_path / "etc").mkdir()
    return SetupEnv(etc=etc, report=messages.append, progress=messages.append)


def configure(env, daemon, **more):
    fields = {"name": "a", "etcd": {"endpoints": ["http://127.0.0.1:1"]}, "state_dir": str(env.etc), **more}
    lan = {"lan": {"address": "192.168.1.11"}} if daemon == "node-agent" else {}
    (file := env.etc / f"{daemon}.yaml").write_text(json.dumps(fields | lan))
    return load(file, MODELS[daemon])


def test_the_trials_agree_with_iproute2_and_change_nothing(namespace):
    with in_namespace(namespace):
        feature_oracle.missing_features()


def test_a_role_requires_exactly_the_nftables_features_of_the_rules_that_it_always_loads():
    tunnels, prefixes = ("bgplb-e0",), ("192.0.2.1/32",)
    ends = tunnel_filter.TunnelEnds(tunnels, ["10.77.0.1"], 1179, (3784,))
    gateway = GatewayRules((MarkedTunnel(tunnels[0], 0x10),), 0x70, 1280, {"10.78.0.1": "169.254.77.2"})
    exits = (egress.SnatMapping("100.64.0.0/24", "192.0.2.1"),)
    always = {
        "an edge": EdgeRules(tunnels, 1280).ruleset() + tunnel_filter.edge_filter(ends, prefixes, prefixes, ()),
        "a gateway": gateway.ruleset() + tunnel_filter.gateway_filter(ends, prefixes),
        "egress": egress.GatewayEgressRules("eth1", tunnels, "fd00::/32", exits).ruleset(),
        "a compute node": egress.ComputeEgressRules("eth1", "fd00::/32", {"a": 1}, {1: ("100.64.0.1",)}).ruleset(),
    }
    for role in (EDGE, GATEWAY, EGRESS, TENANTS):
        script = f"table inet bgplb {{\n{always[role.role]}}}"
        assert set(used_by(script)) == set(role.required) & set(FEATURES), role.role


def test_the_manual_names_every_option():
    page = Path("docs/reference/platforms.md").read_text()
    features = {*FEATURES, *(x for role in (EDGE, GATEWAY, TENANTS) for x in (*role.required, *role.optional))}
    assert not [x.name for x in features if x.module and f"`{x.module}`" not in page]
    tried = (x for role in (EDGE, GATEWAY, TENANTS) for x in (*role.required, *role.optional))
    assert not [x.name for x in tried if x.option.startswith("CONFIG_") and f"`{x.option[7:]}`" not in page]


@pytest.mark.parametrize(
    ("daemon", "refused", "word", "text"),
    [
        ("edge-agent", "nothing", Severity.OK, "has all that an edge uses"),
        ("edge-agent", "jhash", Severity.WARN, "nft_hash (CONFIG_NFT_HASH), so this will not work: --spread"),
        ("edge-agent", "ct |nat", Severity.WARN, "nft_ct (CONFIG_NFT_CT), so this will not work: 'bgplb expose'"),
        ("edge-agent", "inet", Severity.FAIL, "nf_tables (CONFIG_NF_TABLES_INET), which an edge needs"),
        ("node-agent", "jhash|ct count|egress", Severity.OK, "has all that a gateway uses"),
        ("node-agent", "fib", Severity.WARN, "nft_fib_inet (CONFIG_NFT_FIB_INET), so this will not work: --to gateway"),
        ("node-agent", "ct |nat", Severity.FAIL, "nft_ct (CONFIG_NFT_CT), which a gateway needs"),
        ("node-agent", "counter", Severity.FAIL, "nft_counter"),
    ],
)
async def test_setup_and_doctor_judge_a_missing_module_by_the_role(
    env, messages, monkeypatch, tmp_path, daemon, refused, word, text
):
    refusing_nft(monkeypatch, tmp_path, refused)
    if word is Severity.FAIL:
        with pytest.raises(BgplbError, match="Nothing was changed") as caught:
            await check_agents_kernel(env, [daemon])
        assert caught.value.code == ExitCode.PREREQUISITE and text in str(caught.value)
    else:
        await check_agents_kernel(env, [daemon])
        assert [text in each for each in messages] == [True] * (word is Severity.WARN)
    (finding,) = await check_kernel(configure(env, daemon))
    assert finding.word is word and text in finding.text

    messages.clear()
    await check_agents_kernel(env, [daemon])  # the host has the role now, so it is never refused
    assert [each.split(":")[0] for each in messages] == {"ok": [], "warn": ["note"], "FAIL": ["warning"]}[word]


async def test_counters_are_optional_without_the_tunnel_filter(env, monkeypatch, tmp_path):
    refusing_nft(monkeypatch, tmp_path, "counter")
    (finding,) = await check_kernel(configure(env, "edge-agent", tunnel_filter={"enabled": False}))
    assert finding.word is Severity.WARN


async def test_a_gateway_is_refused_egress_only_when_that_is_new(env, messages, monkeypatch, tmp_path):
    refusing_nft(monkeypatch, tmp_path, "dnat")
    configure(env, "node-agent")
    with pytest.raises(BgplbError, match="nft_nat"):
        await check_node_kernel(env, Egress(**FABRIC))
    await check_node_kernel(env, configure(env, "node-agent", egress=FABRIC).egress)
    assert messages[0].startswith("warning: ")


async def test_a_host_needs_wireguard_or_tun(env, monkeypatch, tmp_path):
    monkeypatch.setattr(kernel_needs, "TUN_DEVICE", tmp_path / "absent")
    (finding,) = await check_kernel(configure(env, "edge-agent", wireguard={"backend": "userspace"}))
    assert finding.word is Severity.FAIL and "tun (CONFIG_TUN)" in finding.text
    (finding,) = await check_kernel(configure(env, "edge-agent"))
    assert (finding.word is Severity.OK) == kernel_needs.has_wireguard()


async def test_a_broken_nft_is_not_taken_for_a_missing_module(env, messages, monkeypatch, tmp_path):
    refusing_nft(monkeypatch, tmp_path, "")
    (tmp_path / "nft").write_text("#!/bin/sh\nexit 127\n")
    await check_node_kernel(env)
    (message,) = messages
    assert message.startswith("note: not checked") and "nft fails" in message


@pytest.mark.parametrize("dropped", ["-sys_admin", "-sys_admin,-net_admin"])
def test_without_privileges_doctor_says_not_checked(env, dropped):
    configure(env, "node-agent", egress=FABRIC)
    code = "import asyncio, sys; from orchestrator.doctor import host as k; from orchestrator.config.files import *"
    code += "\nprint(*asyncio.run(k.check_kernel(load(Path(sys.argv[1]), k.NodeAgentConfig))), sep='\\n')"
    command = "setpriv", f"--bounding-set={dropped}", sys.executable, "-c", code, env.etc / "node-agent.yaml"
    (line,) = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout.splitlines()
    assert "SKIPPED" in line and "not checked" in line


@pytest.mark.parametrize(
    ("disabled", "installed", "fix"),
    [
        (None, [], "boot a kernel with CONFIG_NFT_HASH"),
        ("1", [], "kernel.modules_disabled is set: list nft_hash"),
        ("0", ["99.0-1-amd64"], "reboot: an upgrade has removed the modules"),
        ("0", ["99.0-1-amd64", os.uname().release], "reboot if the kernel was upgraded"),
        ("0", [], "reboot if the kernel was upgraded"),
    ],
)
def test_the_fix_suits_the_hosts_modules(monkeypatch, tmp_path, disabled, installed, fix):
    monkeypatch.setattr(kernel_needs, "MODULES", tmp_path)
    monkeypatch.setattr(kernel_needs, "MODULES_DISABLED", switch := tmp_path / "modules_disabled")
    if disabled:
        switch.write_text(f"{disabled}\n")
    for release in installed:
        (tmp_path / release / "kernel").mkdir(parents=True)
    assert remedy(JHASH).startswith(fix)
    assert remedy(CT_MARK).startswith("boot a kernel with CONFIG_NF_CONNTRACK_MARK")
