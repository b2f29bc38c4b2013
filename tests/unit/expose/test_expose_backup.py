"""`bgplb expose --backup`, and the same field in a manifest."""

import json
from dataclasses import replace

import pytest
from pydantic import ValidationError

from fsm.records import NodePool
from fsm.records.forwarding import Forward, digest
from orchestrator.agent.validation import check_pool
from orchestrator.manifests.forwarding import ForwardSpec
from tests.support.cli.exposing import expose, files, folder, pools, run
from tests.support.host_step import HIDDEN, printed_steps

__all__ = ["folder"]

A, B = "192.168.1.20", "192.168.1.21"


def backups(folder):
    return [x.to_backup().target for _, pool in sorted(pools(folder).items()) for x in pool.forwards if x.backup_port]


def test_a_backup_stays_until_it_is_replaced_or_removed(folder):
    for options, expected in (
        (f"--to {A}:8080 --backup {B}", [f"{B}:8080"]),
        (f"--to {A}:8081", [f"{B}:8081"]),
        ("--backup gateway", ["gateway:8081"]),
        (f"--backup NAS.lan:81 {HIDDEN}", ["nas.lan:81"]),
    ):
        expose(folder, f"80/tcp {options}")
        assert backups(folder) == expected
    assert json.loads(run(folder, "list -o json"))["exposures"][0]["backup"] == "nas.lan:81"
    assert "nas.lan:81 is no longer the backup of 80/tcp" in expose(folder, "80/tcp --backup none")
    assert "backup" not in files(folder)["expose-tcp-80.yaml"]


def test_each_range_gets_its_own_backup_ports_and_the_pools_avoid_the_backups_network(folder):
    expose(folder, f"80,5000-5001/tcp --to {A} --backup 10.79.0.7:8080,6000")
    expose(folder, "22/tcp --to fd00::20:22 --backup fd00::21:22")
    assert backups(folder) == ["[fd00::21:22]:22", "10.79.0.7:6000-6001", "10.79.0.7:8080"]
    assert not any(pool.addresses[0].startswith("10.79.0.") for pool in pools(folder).values())


def test_a_udp_check_that_needs_no_reply_gets_a_warning(folder):
    assert "misses a hung" in expose(folder, f"53/udp --to {A} --backup {B} {HIDDEN}")
    assert "misses a hung" not in expose(folder, "53/udp --udp-request 00")


def test_both_hosts_get_a_step_and_neither_becomes_a_session_address(folder):
    run(folder, "range 192.168.1.21-23")
    output = expose(folder, f"22/tcp --to {A} --backup {B} --keep-client-address")
    assert printed_steps(output).keys() == {A, B}
    assert pools(folder)["expose-tcp-22"].session_addresses == ("192.168.1.22",)
    assert f"{B} is the target of" in run(folder, "range 192.168.1.21-24", 3)
    assert "is a session address" in expose(folder, "22/tcp --backup 192.168.1.22", 3)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (f"80 --to {A} --backup {A}", "is the service itself"),
        (f"80 --to {A} --backup 127.0.0.1", "--backup: value '127.0.0.1': clients cannot be forwarded to loopback"),
        (f"80 --to {A} --backup 224.0.0.1", "--backup: value '224.0.0.1': must be a unicast"),
        (f"80 --to {A} --backup fd00::21", "must have the IP version of the exposure"),
        (f"80-81 --to {A} --backup {B}:65535", "must have as many ports"),
        (f"80 --to {A} --backup 203.0.113.77 --address 203.0.113.77", "is where clients connect"),
        (f"80 --to {A} --backup {B} --check none", "only a check can switch"),
    ],
)
def test_what_cannot_work_is_refused_with_the_reason(folder, words, message):
    before = files(folder)
    assert message in expose(folder, words, 3)
    assert files(folder) == before


@pytest.mark.parametrize(
    "fields",
    [
        {"backup": {"to": A, "toPort": 80}},
        {"backup": {"to": "fd00::21"}},
        {"backup": {"to": "169.254.0.1"}},
        {"backup": {"to": B, "toPort": 65535}, "endPort": 81},
        {"backup": {"to": B}, "check": "None"},
        {"backup": {"to": B}, "protocol": "UDP", "masquerade": False},
        {"backup": {"to": "nas.lan"}, "masquerade": False},
    ],
)
def test_a_manifest_is_held_to_the_same_rules(fields):
    forward = {"address": "10.79.0.1", "protocol": "TCP", "port": 80, "to": A} | fields
    assert ForwardSpec.model_validate(forward | {"backup": None})
    with pytest.raises(ValidationError):
        ForwardSpec.model_validate(forward)


def test_a_gateway_checks_the_backup_like_the_primary_and_an_older_one_cannot_confirm_it():
    forward = Forward("10.79.0.1", "tcp", 80, 80, A, 80, backup=B, backup_port=80)
    check_pool(NodePool(("10.79.0.1/32",), True, 1, forwards=(forward,)))
    for changes in ({"backup": "127.0.0.1"}, {"backup": "fd00::21"}, {"backup_port": 65536}):
        with pytest.raises(ValueError):
            check_pool(NodePool(("10.79.0.1/32",), True, 1, forwards=(replace(forward, **changes),)))
    assert digest((forward,)) != digest((forward.to_primary(),))
