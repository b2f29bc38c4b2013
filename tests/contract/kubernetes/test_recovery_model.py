"""Random and fixed sequences of edits, outages, rebuilds and restores agree with the model in `recovery_model`."""

import os
import time
from itertools import chain
from pathlib import Path
from random import Random

import pytest

from tests.contract.kubernetes.recovery_model.player import playing
from tests.contract.kubernetes.recovery_model.steps import FIRST, next_step

SEEDS = os.environ.get("BGPLB_SEEDS", "1,2").split(",")
STEPS = int(os.environ.get("BGPLB_STEPS", "50"))
KEEP_GOING = bool(os.environ.get("BGPLB_KEEP_GOING"))

pytestmark = pytest.mark.chaos
time_limit = pytest.mark.timeout(900 + 30 * STEPS)


def many(prefix, *bounds):
    return " ".join(f"{prefix}{number}" for number in range(*bounds))


SEQUENCES = {
    "newcomer-first": """
        set group/group pool/web service/s1 service/s2
        stop orchestrator; rebuild; start orchestrator; set service/s0; apply group/* pool/*
        apply service/s2
        set service/s3 ask=192.0.2.0; set service/s4 ask=192.0.2.1
        release service/s1
    """,
    "half-served-in-a-full-pool": f"""
        set group/group; set pool/dual length=30
        set {many("service/s", 4)} pool=dual family=6
        set service/s4 service/s5 pool=dual family=prefer
        stop orchestrator; rebuild; start orchestrator; apply group/* pool/* service/s4
        apply service/s0
        apply service/s5 service/s1 service/s2
        release service/s3
    """,
    "tenants-before-their-gateway": f"""
        set group/group pool/out-1 gateway/out-1 {many("policy/p", 8)}
        set pool/out-2 gateway/out-2
        stop orchestrator; rebuild; start orchestrator
        apply group/* pool/* gateway/out-2 policy/p[1-7]
        apply gateway/out-1
    """,
    "snapshot": f"""
        set group/group pool/web service/s0
        save snapshot
        {"; ".join(f"set service/s1 ports={1 + number % 2}" for number in range(150))}
        restore-snapshot
        set service/s2
        start metallb
        apply service/s1
    """,
    "exported-objects-are-changed-and-deleted": """
        set group/group pool/web pool/dual pool/out-1 gateway/out-1 policy/p0 service/s0
        set service/s1 ask=192.0.2.0
        save export; stop orchestrator; rebuild export status; apply *; start orchestrator
        delete policy/p0 gateway/out-1 pool/out-1
        set service/s0 pool=dual; set pool/web length=28
        delete service/s0 service/s1
        delete pool/web pool/dual group/group
    """,
    "restored-status-with-an-empty-list": """
        set group/group pool/web service/s0 service/s1
        save export; stop orchestrator; rebuild export managers status; apply group/* pool/* service/*
        start orchestrator
        delete service/s0
        set service/s0
    """,
    "renamed-pool": """
        set group/group pool/web service/s0 service/s1
        stop orchestrator; rebuild; start orchestrator; apply group/*; set pool/public
        set service/s1 service/s0 pool=public
        release pool/web
    """,
    "taken-over-and-rebuilt": f"""
        set group/group; inherit pool/old; set {many("service/s", 4)} pool=old
        delete service/s0
        take-over pool/old
        stop orchestrator; rebuild; start orchestrator; apply service/s3 group/* pool/*
        apply service/s2 service/s1
        hand-back pool/old
    """,
    "take-over-undone-by-restores": f"""
        set group/group; inherit pool/old; set {many("service/s", 3)} pool=old
        delete service/s0
        save snapshot; save backup
        take-over pool/old
        restore-backup; start orchestrator
        restore-snapshot; start metallb
        take-over pool/old
        hand-back pool/old
    """,
    "older-backup": f"""
        set group/group pool/web pool/out-1 gateway/out-1 policy/p0 policy/p1 service/s0
        save backup
        delete service/s0 policy/p1; set service/s1 ask=192.0.2.0; set service/s2 {many("policy/p", 2, 8)}
        set pool/out-2 gateway/out-2
        reassign policy/p0 out-2
        restore-backup; start orchestrator
    """,
    "hundred-services": f"""
        set group/group pool/out-1 gateway/out-1 {many("policy/p", 20)}; set pool/web pool/dual length=26
        set {many("service/s", 50)}; set {many("service/s", 50, 60)} family=prefer
        set {many("service/s", 60, 90)} pool=dual family=both; set {many("service/s", 90, 100)} pool=dual share=a
        set pool/out-2 gateway/out-2
        stop orchestrator; rebuild; start orchestrator; set service/s100; apply {many("service/s", 99, 40, -1)} *
    """,
}
"""Most of these once broke a promise."""
if replay := os.environ.get("BGPLB_REPLAY"):
    SEQUENCES = {Path(name).stem: Path(name).read_text() for name in replay.split(",")}


async def play(player, steps, folder):
    played, violations = [], []
    for step in steps:
        played.append(step)
        (folder / "steps.txt").write_text("\n".join(played))
        print(f"{time.strftime('%T')} {len(played):3} {step[:300]}", flush=True)
        for violation in await player.play(step):
            print(f"    {violation}", flush=True)
            violations.append(f"step {len(played)}: {violation}")
        if violations and not KEEP_GOING:
            break
    if violations:
        hint = f"To replay, run with BGPLB_REPLAY={folder}/steps.txt and -k fixed. The logs are beside that file."
        pytest.fail("\n".join([*violations[:20], hint]), pytrace=False)
    print(f"{len(played)} steps; refused by admission: {player.refusals}")


@time_limit
@pytest.mark.parametrize("name", SEQUENCES)
async def test_fixed_steps_agree_with_the_model(tmp_path, name):
    async with playing(tmp_path) as player:
        await play(player, filter(None, map(str.strip, SEQUENCES[name].splitlines())), tmp_path)
        assert replay or not player.refusals


@time_limit
@pytest.mark.parametrize("seed", SEEDS)
async def test_random_steps_agree_with_the_model(tmp_path, seed):
    def steps():
        random = Random(int(seed))
        for _ in range(STEPS):
            yield next_step(random, player.model)
        yield f"start {' '.join(sorted(player.model.stopped))}"
        yield "apply *"

    async with playing(tmp_path) as player:
        await play(player, chain(FIRST, steps()), tmp_path)
