"""Random and fixed sequences of `expose` commands, moves and faults agree with the model in `exposure_model`."""

import os
import time
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import pytest
from bgplb_lab.control import wait_for

from tests.e2e.expose_services.exposure_model.home_site import PRINTER, running_site
from tests.e2e.expose_services.exposure_model.model import CLIENTS, PUBLIC, Probe
from tests.e2e.expose_services.exposure_model.player import Player
from tests.e2e.expose_services.exposure_model.steps import next_step

SEEDS = os.environ.get("BGPLB_SEEDS", "1,2").split(",")
STEPS = int(os.environ.get("BGPLB_STEPS", "50"))
KEEP_GOING = bool(os.environ.get("BGPLB_KEEP_GOING"))

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(600 + 30 * STEPS)]

BYPASS_THE_GUARD = f"""
ip rule add to {CLIENTS[4][0]} sport 7000 lookup main pref 9
nft 'table ip untracked {{ chain c {{ type filter hook output priority -300; tcp sport 7000 notrack; }}; }}'
"""

SEQUENCES = {
    "service-speaks-first": """
        expose add 7000/udp --to 192.168.1.20 --keep-client-address
        flush-conntrack worker-1
    """,
    "service-on-the-gateways-speaks-first": """
        expose add 7000/udp --to gateway --keep-client-address --check-interval 1
        expose add 7001/udp --to gateway:8000 --ipv6 --keep-client-address --check-interval 1
        flush-conntrack gw-a
        flush-conntrack gw-b
        flush-ruleset gw-a
        move expose-udp-7000
        flush-ruleset gw-b
        flush-ruleset edge-1
        expose add 7000/udp --to 192.168.1.20
        expose add 7000/udp --to gateway
        expose remove 7001/udp
    """,
    "outbound-host-keeps-its-exposed-port": """
        expose outbound 192.168.1.20
        expose add 7000/udp --to 192.168.1.20 --keep-client-address
    """,
    "allow-list-is-bypassed": """
        expose add 7000/tcp --to 192.168.1.20 --address 203.0.113.1 --no-keep-client-address
        expose add 7000/tcp --to 192.168.1.20 --allow 198.51.100.10 --no-keep-client-address
    """,
    "long-deny-list-is-flushed": """
        expose add 7001/udp --to 192.168.1.20 --keep-client-address --deny-file /run/others.txt
        flush-ruleset edge-1
        flush-ruleset edge-1
        flush-ruleset edge-1
    """,
    "pool-is-shared-later": """
        expose add 7000,7001/tcp --to 192.168.1.20 --no-keep-client-address
        expose add 7000,7001/tcp --to 192.168.1.20 --share-pool
    """,
    "retarget-from-the-gateways": """
        expose add 7000/tcp --to gateway --keep-client-address
        expose add 7000/tcp --to 192.168.1.20
    """,
    "retarget-to-another-host": """
        expose add 7000/udp --to 192.168.1.20 --address 203.0.113.77 --check-interval 1 --keep-client-address
        expose add 7000/udp --to 192.168.1.21 --address 203.0.113.77
    """,
    "ephemeral-ports": """
        expose add 32768-51799/udp --to 192.168.1.20 --check host --no-keep-client-address
        expose add 51900-61000/udp --to 192.168.1.20 --check host --no-keep-client-address
    """,
    "move-after-lost-replicas": """
        expose add 7000/tcp --to 192.168.1.20 --keep-client-address --limit 12
        flush-conntrack gw-b
        move expose-tcp-7000
    """,
    "older-rule-set-is-reloaded": """
        expose add 7000/tcp --to 192.168.1.20 --limit 16 --check-interval 1 --no-keep-client-address
        expose add 7001/udp --to 192.168.1.20 --allow-file /run/others.txt --check-interval 1 --no-keep-client-address
        save-ruleset edge-1
        save-ruleset gw-a
        expose add 7000/tcp --to 192.168.1.21 --limit 12 --deny 198.51.100.70 --no-keep-client-address
        expose add 7001/udp --allow any
        reload-ruleset edge-1
        reload-ruleset gw-a
        expose add 7000/tcp --limit none
        reload-ruleset edge-1
    """,
    "modules-are-missing": """
        expose add 7000/tcp --to 192.168.1.20 --check-interval 1 --no-keep-client-address
        lose-module edge-1 nft_hash
        lose-module edge-1 nft_connlimit
        expose add 7001/tcp --to 192.168.1.21 --spread 2 --check-interval 1 --no-keep-client-address
        expose add 7000/tcp --deny 198.51.100.70
        expose add 7100-7102/tcp --to 192.168.1.20 --limit 12 --check-interval 1 --no-keep-client-address
        flush-ruleset edge-1
        gain-module edge-1 nft_connlimit
    """,
    "downloads-in-flight": """
        expose add 7000/tcp+udp --to gateway --check-interval 1
        expose add 7001/tcp+udp --to 192.168.1.20 --keep-client-address --check-interval 1
        flush-conntrack gw-a
        flush-ruleset gw-a
        expose remove 7000/tcp+udp
        flush-ruleset gw-a
        take-address worker-1
        expose remove 7001/tcp+udp
        expose outbound 192.168.1.21
    """,
    "connections-stay-in-planned-moves": """
        expose add 7000/tcp+udp --to gateway --check-interval 1
        expose add 7001/tcp --to 192.168.1.20 --no-keep-client-address --no-keep-connections --check-interval 1
        move expose-tcp-7000
        move expose-tcp-7001
        expose add 7001/tcp --deny 198.51.100.70
        move expose-tcp-7000
    """,
    "two-houses-and-a-failback": """
        expose add 7000/tcp --to 192.168.1.20 --via gw-a,gw-c --keep-client-address --check-interval 1
        move expose-tcp-7000 gw-c
    """,
    "order-of-gateways": """
        expose add 7000/tcp+udp --to 192.168.1.20 --via gw-b,gw-a --check-interval 1 --no-keep-client-address
        power-off gw-b
        power-on gw-b
        move expose-tcp-7000
        expose add 7000/tcp --via gw-a
        move expose-tcp-7000 gw-b
        expose add 7000/tcp --via any
        backup gw-a
        no-backup gw-a
    """,
    "backup-backend-and-name": """
        expose add 7000/tcp+udp --to 192.168.1.20 --backup 192.168.1.21:8000 --check-interval 1 --no-keep-client-address
        stop-service worker-1
        move expose-tcp-7000
        start-service worker-1
        expose add 7001/tcp+udp --to nas.lan --check-interval 1 --no-keep-client-address
        give-name worker-2
        expose add 7000/tcp --backup none
    """,
    "two-houses": """
        expose add 7000/tcp --to 192.168.1.20
        expose add 7000/tcp --to 192.168.1.20 --lan gw-a --keep-client-address --check-interval 1
        expose add 7001/tcp+udp --to 192.168.1.20 --lan gw-c --check-interval 1 --no-keep-client-address
        move expose-tcp-7000 gw-c
        power-off gw-c
        power-on gw-c
        expose add 7001/udp --lan gw-b
        expose add 7001/tcp --via any
        expose add 7001/tcp --via gw-a,gw-c
        power-off gw-a
        power-on gw-a
    """,
}
"""The last five cover planned moves, and the choice of gateways and backends. Each of the others once broke."""
if replay := os.environ.get("BGPLB_REPLAY"):
    SEQUENCES = {Path(name).stem: Path(name).read_text() for name in replay.split(",")}


@pytest.fixture(scope="module")
def site_with():
    """Return a function that gives a cleared site with this many houses. One lab runs at a time."""
    running = {}
    with ExitStack() as stack:

        def get(houses):
            if houses not in running:
                running.clear()
                stack.close()
                running[houses] = stack.enter_context(running_site(f"model{os.getpid()}", houses))
            running[houses].clear()
            return running[houses]

        yield get


def play(player, steps, origin):
    played = []
    violations = []
    for step in steps:
        played.append(step)
        print(f"{time.strftime('%T')} {len(played):3} {step}", flush=True)
        for violation in player.play(step):
            print(f"    {violation}", flush=True)
            violations.append(f"step {len(played)}, {violation}")
        if violations and not KEEP_GOING:
            break
    print(f"{origin}: {len(played)} steps, {len(violations)} violations; {dict(player.totals)}")
    if violations:
        file = "two-houses.txt" if player.site.houses > 1 else "steps.txt"
        hint = f"To replay {origin}, save these steps in {file}, and run with BGPLB_REPLAY={file} and -k fixed:"
        pytest.fail("\n".join([*violations[:20], hint, *played]), pytrace=False)


def test_the_captures_catch_a_leak_and_a_stray_packet(site_with):
    site = site_with(1)
    with closing(Player(site)) as player:
        play(player, ["expose add 7000/tcp --to gateway --check-interval 1"], "control")
        owner = next(iter(player.state.placements.values())).owners[0]
        site.lab.run_on(owner, "sh", "-ec", BYPASS_THE_GUARD)
        time.sleep(1)
        site.lab.run_on(owner, "sh", "-c", "ip rule del pref 9; nft delete table ip untracked")
        assert any(each.startswith("home line: ") for each in player.play("save-ruleset edge-1"))
    site.lab.ip_batch(PRINTER, ["address add 192.168.1.30/24 dev lan0"])
    site.expose(
        "add", "7001/udp", "--to", "192.168.1.30", "--no-keep-client-address", "--check", "none"
    ).check_returncode()
    flow = site.traffic.open(Probe("udp", CLIENTS[4][0], 0, PUBLIC[4], 7001))
    wait_for("a packet at the printer", lambda: site.traffic.take_strays() or None, 30)
    site.traffic.end(flow)
    site.lab.ip_batch(PRINTER, ["address flush dev lan0 scope global"])


@pytest.mark.parametrize("name", SEQUENCES)
def test_fixed_steps_agree_with_the_model(site_with, name):
    with closing(Player(site_with(2 if name.startswith("two-houses") else 1))) as player:
        play(player, filter(None, map(str.strip, SEQUENCES[name].splitlines())), name)


@pytest.mark.parametrize("seed", SEEDS)
def test_random_steps_agree_with_the_model(site_with, seed):
    """An odd seed has two houses."""
    random, site = Random(int(seed)), site_with(1 + int(seed) % 2)
    with closing(Player(site)) as player:
        steps = (next_step(random, player.state.model, player.state.placements, site.missing) for _ in range(STEPS))
        play(player, steps, f"seed {seed}")
