"""Configuration files: valid ones load with defaults, and invalid ones report all their errors at once."""

import re
from pathlib import Path

import pytest
from pydantic import BaseModel

from orchestrator.config.cli import CliConfig
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.example import example_text
from orchestrator.config.files import load, parse
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.config.problems import ConfigError
from orchestrator.config.sections import Marks
from tests.support.config.texts import NODE_AGENT, ORCHESTRATOR


def problems(text: str, model: type[BaseModel] = NodeAgentConfig) -> list[str]:
    """The errors reported for a text. Fails the test if the text is valid."""
    with pytest.raises(ConfigError) as caught:
        parse(text.encode(), model, "f.yaml")
    return str(caught.value).splitlines()


def test_config_defaults_match_the_documentation() -> None:
    config = parse(NODE_AGENT.encode(), NodeAgentConfig, "f.yaml")
    assert (config.lease.ttl_ms, config.lease.renew_every_ms) == (3000, 1000)
    assert (config.lease.heartbeat_every_ms, config.lease.stale_after_ms) == (250, 1000)
    assert (config.tables.main, config.tables.signal, config.tables.first) == (254, 10177, 10077)
    assert config.etcd.prefix == "/bgplb/v1/"
    assert config.bird.socket == Path("/run/bgplb/bird.ctl")
    assert config.bird.config_file == Path("/run/bgplb/bird/bird.conf")
    assert config.bird.announce_file == Path("/run/bgplb/bird/announce.conf")
    assert config.wireguard.private_key_file == Path("/var/lib/bgplb/wireguard.key")
    assert config.wireguard.interface_prefix == "bgplb-"
    assert config.admin_socket == Path("/run/bgplb/gw-a.sock")
    assert config.shutdown == "drain"


def test_default_paths_follow_run_dir_and_state_dir() -> None:
    text = NODE_AGENT + "run_dir: /run/x/\nstate_dir: /var/x\nbird: {socket: /run/other.ctl}\n"
    config = parse(text.encode(), NodeAgentConfig, "f.yaml")
    assert config.bird.socket == Path("/run/other.ctl")
    assert config.bird.config_dir == Path("/run/x/bird")
    assert config.wireguard.private_key_file == Path("/var/x/wireguard.key")


def test_each_role_listens_on_a_port_of_its_own() -> None:
    edge = NODE_AGENT.split("lan:")[0]
    listen = [
        parse(ORCHESTRATOR.encode(), OrchestratorConfig, "f").http.listen,
        parse(edge.encode(), EdgeAgentConfig, "f").http.listen,
        parse(NODE_AGENT.encode(), NodeAgentConfig, "f").http.listen,
    ]
    assert len(set(listen)) == 3
    assert all(str(address).startswith("127.0.0.1:") for address in listen)
    silent = parse((ORCHESTRATOR + "http: {listen: null}\n").encode(), OrchestratorConfig, "f")
    assert silent.http.listen is None


def test_status_page_is_opt_in_and_only_for_orchestrators() -> None:
    assert parse(ORCHESTRATOR.encode(), OrchestratorConfig, "f").http.page is False
    config_text = ORCHESTRATOR + "http: {page: true, page_names: [status.example.net]}\n"
    assert parse(config_text.encode(), OrchestratorConfig, "f").http.page_names == ("status.example.net",)
    for text, model, problem in (
        (NODE_AGENT + "http: {page: true}\n", NodeAgentConfig, "f: http.page: .*unknown field"),
        (ORCHESTRATOR + "http: {page: true, listen: null}\n", OrchestratorConfig, "f: http.page: .*false where listen"),
        (ORCHESTRATOR + "http: {page_names: ['a b']}\n", OrchestratorConfig, r"f: http.page_names\[0\]: value 'a b'"),
    ):
        with pytest.raises(ConfigError, match=problem):
            parse(text.encode(), model, "f")


def test_etcd_endpoint_without_a_scheme_defaults_to_http() -> None:
    config = parse(b"etcd: {endpoints: ['10.99.0.1:2379']}", CliConfig, "f")
    assert config.etcd.endpoints == ("http://10.99.0.1:2379",)


BAD = [
    ("unknown field", "colour: red\n", "f.yaml: colour: value 'red': unknown field; known here: name, "),
    ("unknown in a section", "log: {size: 1}\n", "f.yaml: log.size: value '1': unknown field; known here: level, f"),
    (
        "text for a number",
        "tables: {signal: '7'}\n",
        "f.yaml: tables.signal: value '7': must be a whole number: 1 to 42",
    ),
    ("number for a text", "state_dir: 5\n", "f.yaml: state_dir: value '5': must be an absolute path"),
    ("yes for a word", "shutdown: yes\n", "f.yaml: shutdown: value 'true': must be drain or leave"),
    (
        "section no mapping",
        "lease: 5\n",
        "f.yaml: lease: value '5': must be a mapping with the fields ttl_ms, renew_every_ms",
    ),
    (
        "section a list",
        "bird: [1]\n",
        "f.yaml: bird: value 'a list': must be a mapping with the fields socket, config_dir",
    ),
    ("relative path", "run_dir: run\n", "f.yaml: run_dir: value 'run': must be an absolute path"),
    ("log level", "log: {level: loud}\n", "f.yaml: log.level: value 'loud': must be debug, info, warning or error"),
    (
        "ttl too short",
        "lease: {ttl_ms: 1000, renew_every_ms: 300, stale_after_ms: 600}\n",
        "f.yaml: lease.ttl_ms: value '1000': must be 2000 to 60000 milliseconds, in whole seconds",
    ),
    (
        "renewal too rare",
        "lease: {renew_every_ms: 1500}\n",
        "f.yaml: lease.renew_every_ms: value '1500': must be at most a third of ttl_ms, 1000 milliseconds",
    ),
    (
        "stale after the lease",
        "lease: {stale_after_ms: 3000}\n",
        "f.yaml: lease.stale_after_ms: value '3000': must be less than ttl_ms, 3000 milliseconds",
    ),
    (
        "stale before the next heartbeat",
        "lease: {heartbeat_every_ms: 900}\n",
        "f.yaml: lease.stale_after_ms: default '1000': must be at least twice heartbeat_every_ms, 1800 milliseconds",
    ),
    (
        "signal is main",
        "tables: {signal: 254}\n",
        "f.yaml: tables.signal: value '254': must be another table than main, 254",
    ),
    (
        "answers meet signal",
        "tables: {first: 10150}\n",
        "f.yaml: tables.first: value '10150': must be a number with 65 free tables from there on: signal is 10177",
    ),
    (
        "kernel's table",
        "tables: {signal: 255}\n",
        "f.yaml: tables.signal: value '255': must be another table than 255",
    ),
    ("mask with a hole", "marks: {mask: 0x0f0f}\n", "f.yaml: marks.mask: value '3855': must be 1 to 16 bits in a row"),
    ("mask too wide", "marks: {mask: 0x1ffff}\n", "f.yaml: marks.mask: value '131071': must be 1 to 16 bits in a row"),
    (
        "no interface",
        "wireguard: {interface_prefix: 'x y'}\n",
        "f.yaml: wireguard.interface_prefix: value 'x y': must be 1 to",
    ),
    ("listen", "http: {listen: 'localhost:80'}\n", "f.yaml: http.listen: value 'localhost:80': must be ADDRESS:PORT"),
    (
        "listen port",
        "http: {listen: '[::1]:99999'}\n",
        "f.yaml: http.listen: value '[::1]:99999': must be a port of 0 to 6",
    ),
]


@pytest.mark.parametrize(("line", "said"), [case[1:] for case in BAD], ids=[case[0] for case in BAD])
def test_invalid_config_value_error_says_what_is_allowed(line: str, said: str) -> None:
    found = problems(NODE_AGENT + line)
    assert len(found) == 1
    assert found[0].startswith(said)


BAD_ETCD = [
    ("{}", "f: etcd.endpoints: missing: must be a list of at least one http://HOST:PORT or https://HOST:PORT"),
    (
        "{endpoints: []}",
        "f: etcd.endpoints: value '[]': must be a list of at least one http://HOST:PORT or https://HOST:PORT",
    ),
    (
        "{endpoints: ['ftp://a:1']}",
        "f: etcd.endpoints[0]: value 'ftp://a:1': must be http://HOST:PORT or https://HOST:PORT",
    ),
    (
        "{endpoints: ['http://a:1', 'https://b:1']}",
        "f: etcd.endpoints: value 'a list': must be all with http:// or all with",
    ),
    ("{endpoints: ['https://a:1'], cert: /c}", "f: etcd.key: missing: must be given with cert"),
    (
        "{endpoints: ['http://a:1'], ca: /c}",
        "f: etcd.endpoints: value 'a list': must be https:// as ca or cert is given",
    ),
    (
        "{endpoints: ['http://a:1'], username: u}",
        "f: etcd.password_file: missing: must be given with username",
    ),
    (
        "{endpoints: ['http://a:1'], prefix: v1}",
        "f: etcd.prefix: value 'v1': must be a path that begins and ends with '/'",
    ),
]


@pytest.mark.parametrize(("section", "said"), BAD_ETCD)
def test_invalid_etcd_section_is_rejected(section: str, said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(f"etcd: {section}".encode(), CliConfig, "f")
    assert str(caught.value).startswith(said)
    assert len(caught.value.problems) == 1


def test_all_config_errors_are_reported_together() -> None:
    found = problems("name: GW\nlan: {address: x, targets: [10.0.0.1, y]}\nlog: {level: loud}\nfoo: 1\n")
    fields = [line.split(": ")[1] for line in found]
    assert fields == ["name", "etcd", "log.level", "lan.address", "lan.targets[1]", "foo"]


def test_only_gateway_names_may_contain_dots() -> None:
    """Its machine can be a node of Kubernetes, whose names have dots."""
    assert parse(NODE_AGENT.replace("gw-a", "worker-1.example.com").encode(), NodeAgentConfig, "f").name
    with pytest.raises(ConfigError, match=r"value 'orch-1\.example\.com': must be a DNS label"):
        parse(ORCHESTRATOR.replace("orch-1", "orch-1.example.com").encode(), OrchestratorConfig, "f")


BROKEN = [
    ("", "f.yaml: name: missing: must be a node's name: DNS labels"),
    ("name: [\n", "f.yaml:2: not valid YAML: "),
    ("name: a\nname: b\n", "f.yaml:2: the key 'name' is given twice"),
    ("a: &x [*x]\n", "f.yaml:1: nested too deeply, or an alias refers to itself"),
    ("- 1\n", "f.yaml: value 'a list': must be a mapping with the fields name, state_dir"),
    ("name: a\n---\nname: b\n", "f.yaml:3: a second document; one is allowed"),
    ("name: \x00\n", "f.yaml:1: not valid YAML: "),
    ("[" * 3000, "f.yaml:1: "),
]


@pytest.mark.parametrize(("text", "said"), BROKEN)
def test_malformed_config_file_is_rejected(text: str, said: str) -> None:
    assert problems(text)[0].startswith(said)


def test_non_utf8_or_oversized_config_is_rejected() -> None:
    with pytest.raises(ConfigError, match="f:2: the text is not UTF-8"):
        parse(b"a: 1\nb: \xff\xfe\n", CliConfig, "f")
    with pytest.raises(ConfigError, match=r"the file is larger than 1048576 bytes"):
        parse(b"#" * 1_048_577, CliConfig, "f")


def test_missing_config_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"absent\.yaml: cannot be read: No such file or directory"):
        load(tmp_path / "absent.yaml", CliConfig)


ABSENT = {"egress", "lan", "manifests"}
"""Sections whose example differs from the default."""


@pytest.mark.parametrize(
    ("model", "role"),
    [
        (OrchestratorConfig, "orchestrator"),
        (EdgeAgentConfig, "edge-agent"),
        (NodeAgentConfig, "node-agent"),
        (CliConfig, "cli"),
    ],
)
def test_example_config_is_valid_with_every_option_uncommented(model: type[BaseModel], role: str) -> None:
    text = example_text(model, role)
    as_printed = parse(text.encode(), model, "example")
    settings = [line for line in text.splitlines() if re.match(r" *(# )?[a-z_]+:( |$)", line)]
    # Intent has one source: either manifests or kubernetes.
    other = r" *# (kubernetes|kubeconfig|metallb_namespace|load_balancer_class|vpc_label|api_group|follow_nodes):"
    together = [line for line in settings if not re.match(other, line)]
    every = "\n".join(line.replace("# ", "", 1) for line in together)
    assert parse(every.encode(), model, "every").model_dump(exclude=ABSENT) == as_printed.model_dump(exclude=ABSENT)
    assert set(model.model_fields) <= {line.lstrip("# ").split(":")[0] for line in settings}


def test_firewall_marks_fit_the_configured_mask_and_differ_per_edge() -> None:
    marks = Marks(mask=0x0000_0FF0)
    assert [marks.value(0), marks.value(1), marks.value(254)] == [0x10, 0x20, 0xFF0]
    with pytest.raises(ValueError, match="no room for edge number 255"):
        marks.value(255)


def test_manifests_and_kubernetes_cannot_both_be_configured() -> None:
    head = {"name": "orch-1", "etcd": {"endpoints": ["http://127.0.0.1:2379"]}, "kubernetes": {}}
    assert OrchestratorConfig.model_validate(head).kubernetes is not None
    with pytest.raises(
        ValueError, match="kubernetes: left out where manifests is given: pools can have only one source"
    ):
        OrchestratorConfig.model_validate(head | {"manifests": "/etc/bgplb/manifests"})
