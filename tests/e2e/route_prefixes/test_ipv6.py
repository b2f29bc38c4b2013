"""Both families through the real daemons: a prefix that joins, a family that breaks, sizes and fragments."""

import json
from typing import Any

import pytest
from bgplb_lab import configs, control, observe
from bgplb_lab.addresses import TCP_PORT, UDP_PORT
from bgplb_lab.checks import UNPLANNED_STATES
from bgplb_lab.demo import EDGE, MOVE_TIMEOUT_S, OWNER, move_pool, wait_for_move
from bgplb_lab.errors import LabError
from bgplb_lab.lab import Lab
from bgplb_lab.standard import Family

from tests.support import speed
from tests.support.internals import SIGNAL_TABLE
from tests.support.lab.pools import IPV6, without_ipv6, write_pool_manifest
from tests.support.lab.under_fault import OTHER, QUIET_PROBES, quiet_prober, states_entered

pytestmark = pytest.mark.alone

Settled = dict[str, Any]


def announced(lab: Lab, prefix: str) -> bool | None:
    """True while the edge hears this prefix."""
    family = "-6" if ":" in prefix else "-4"
    try:
        text = lab.run_on(EDGE, "ip", family, "route", "show", "table", str(SIGNAL_TABLE), "exact", prefix)
    except LabError as absent:
        if "does not exist" not in str(absent):
            raise
        return None
    return True if text.strip() else None


# ---- joining and leaving -----------------------------------------------------------------------------------------


def test_removing_and_re_adding_a_pools_ipv6_prefix_loses_no_ipv4_packet(whole_lab: Lab, healthy: Settled) -> None:
    prober = quiet_prober(whole_lab, services=Family.IPV4.services())
    write_pool_manifest(whole_lab, without_ipv6())

    def gone() -> bool | None:
        return None if announced(whole_lab, IPV6) else True

    control.wait_for("the IPv6 prefix to go", gone, MOVE_TIMEOUT_S, 0.1)
    prober.wait_until(prober.current_seq() + 4 * QUIET_PROBES)
    control.wait_for("only IPv4 to be steered", lambda: only_ipv4(whole_lab), MOVE_TIMEOUT_S, 0.1)
    write_pool_manifest(whole_lab, configs.to_yaml(configs.POOL))
    there = "the IPv6 prefix to come"
    control.wait_for(there, lambda: announced(whole_lab, IPV6), MOVE_TIMEOUT_S, 0.1)
    prober.wait_until(prober.current_seq() + 4 * QUIET_PROBES)
    observe.wait_settled(whole_lab, MOVE_TIMEOUT_S, OWNER)
    assert prober.stop().counts.lost == 0
    assert states_entered(whole_lab, healthy) == ()
    control.wait_for("both to be steered", lambda: both_families_routed_to(whole_lab, OWNER), MOVE_TIMEOUT_S, 0.1)


def only_ipv4(lab: Lab) -> bool | None:
    seen = observe.steering(lab)
    nobody = f"nobody for {IPV6}"
    return True if seen.routes == seen.allowed == tuple(sorted((OWNER, nobody))) else None


def both_families_routed_to(lab: Lab, gateway: str) -> bool | None:
    seen = observe.steering(lab)
    return True if seen.routes == seen.allowed == (gateway,) else None


# ---- one family broken -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("protocol", "version"), [("ip6", "6"), ("ip", "4")])
@pytest.mark.timed
def test_gateway_that_stops_forwarding_one_ip_family_loses_the_whole_dual_stack_pool(
    whole_lab: Lab, healthy: Settled, protocol: str, version: str
) -> None:
    rules = f"table {protocol} broken {{\n chain c {{\n type filter hook forward priority -10; policy drop;\n }}\n}}\n"
    prober = quiet_prober(whole_lab)
    whole_lab.run_on(OWNER, "nft", "-f", "-", stdin=rules)
    try:
        prober.wait_until(prober.current_seq() + QUIET_PROBES)
        wait_for_move(whole_lab, OWNER)
        assert states_entered(whole_lab, healthy) == UNPLANNED_STATES
        assert observe.steering(whole_lab).routes == observe.steering(whole_lab).allowed == (OTHER,)
    finally:
        whole_lab.run_on(OWNER, "nft", "delete", "table", protocol, "broken")
    observe.wait_settled(whole_lab, MOVE_TIMEOUT_S, OTHER)
    counts = prober.stop().counts
    broken = counts.families[version]
    sound = counts.families["4" if version == "6" else "6"]
    # The probe alone decides, after five unanswered ones; the rest is the way through the leader and the sender's own.
    speed.target("outage in ms", broken.outage_ms - counts.gap_in_outage_ms, 3 * 5 * speed.PROFILE.interval_ms)
    speed.target("probes lost in flight by the sound family", sound.lost, 50)
    assert sound.lost < broken.lost / 2, "the sound family loses only what was under way"


# ---- sizes -------------------------------------------------------------------------------------------------------

ASK = """
import json, socket, sys, time
address, udp, tcp = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
six = ":" in address
family, level = (socket.AF_INET6, socket.IPPROTO_IPV6) if six else (socket.AF_INET, socket.IPPROTO_IP)
discover, mtu = (23, 24) if six else (10, 14)

def asking(mode):
    made = socket.socket(family, socket.SOCK_DGRAM)
    made.setsockopt(level, discover, mode)
    made.connect((address, udp))
    made.settimeout(0.5)
    return made

def tries(made, size):
    for number in range(1, 7):
        try:
            made.send(bytes([number]) * size)
            while True:
                got = made.recv(65536)
                if got == bytes([number]) * size:
                    return number
        except OSError:
            pass
    return None

found, strict = {"refused": False}, asking(2)
for _ in range(20):
    try:
        strict.send(b"x" * 1400)
    except OSError as refused:
        found["refused"] = refused.errno == 90
        break
    time.sleep(0.1)
found["mtu"] = strict.getsockopt(level, mtu)
found["fitting"] = tries(asking(2), 1280 - (48 if six else 28))
found["fragments"] = tries(asking(1), 4000)
with socket.create_connection((address, tcp), timeout=5) as stream:
    stream.sendall(b"z" * 8000)
    got = b""
    while len(got) < 8000:
        got += stream.recv(65536)
found["tcp"] = len(got)
print(json.dumps(found))
"""


def ask(lab: Lab, version: str) -> dict[str, Any]:
    """The outcome of large packets to the service, after the client's cached path MTU is cleared."""
    for family in ("-4", "-6"):
        lab.run_on("client", "ip", family, "route", "flush", "cache")
    address = Family.BOTH.services()[version]
    ports = (str(UDP_PORT), str(TCP_PORT))
    text = lab.run_on("client", lab.programs.python, "-I", "-S", "-c", ASK, address, *ports, timeout_s=30.0)
    found: dict[str, Any] = json.loads(text)
    return found


@pytest.mark.parametrize("version", ["4", "6"])
def test_path_mtu_discovery_and_fragments_work_before_and_right_after_a_pool_move(
    whole_lab: Lab, healthy: Settled, version: str
) -> None:
    for owner in (OWNER, OTHER):
        if owner == OTHER:
            move_pool(whole_lab, OTHER, "large packets")
        found = ask(whole_lab, version)
        print(f"IPv{version} through {owner}: {found}")
        assert found["mtu"] == 1280, "the edge says that a packet with DF is too big, and how big one may be"
        assert found["refused"], "after that the client's own kernel refuses it"
        assert found["fitting"] is not None, "what fits into the tunnel comes back whole, with DF"
        assert found["fragments"] is not None, "4,000 bytes come back, in fragments"
        assert found["tcp"] == 8000, "8,000 bytes over TCP, with the MSS of the tunnel"
