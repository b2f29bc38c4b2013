"""The table of nftables features, against the generated rule sets and the real nft."""

import errno
import re

import pytest

from dataplane import fragmenter
from dataplane.errors import KernelRefused
from dataplane.host import programs
from dataplane.nft import features, inventory, program
from dataplane.nft.features import CT, CT_COUNT, CT_MARK, FEATURES, FIB, JHASH, TABLES, advice, missing, used_by
from dataplane.nft.spread import spread_rules
from dataplane.nft.table import transaction
from dataplane.probe.responder import ProbeNamespace
from tests.support.kernel import nft_samples
from tests.support.kernel.namespaces import inside, need
from tests.support.kernel.refusing_nft import refusing_nft
from tests.support.pinned import pinned

pytestmark = pytest.mark.slow

BUILT_IN = {"bitwise", "byteorder", "cmp", "dynset", "exthdr", "immediate", "lookup", "meta", "payload", "range", "rt"}
"""The expressions that are part of nf_tables itself, as `nft --debug=netlink` names them."""
KINDS = {"hash": "jhash", "masq": "masquerade", "connlimit": "ct count", "objref": "named counter", "notrack": "ct"}
"""The features whose names differ from those of their expressions."""
SPREAD = transaction("inet bgplb", spread_rules({"192.0.2.0/28": 2}, 0x70, ["bgplb-g0"]))


async def compiled(script, namespace):
    """The names of the features that nft sends to the kernel for a script."""
    code = await programs.run("nft", "-c", "--debug=netlink", "-f", "-", stdin=script, namespace=namespace)
    names = {KINDS.get(kind, kind) for kind in set(re.findall(r"\[ ([a-z]\w+) ", code)) - BUILT_IN}
    return names | {f"ct {key}" for key in re.findall(r"\[ ct (?:load|set) (mark|zone|label|secmark)", code)}


async def test_every_expression_of_the_generated_rules_is_built_in_or_recognised(namespace, monkeypatch):
    need("nft")
    seen, load = set(), program.load

    async def checked(table, script, *arguments, **options):
        names = await compiled(script, namespace)
        used = {each.name for each in features.used_by(script)}
        assert names <= used, f"add it to {features.__name__}:\n{script}"
        seen.update(used)
        await load(table, script, *arguments, **options)

    monkeypatch.setattr(program, "load", checked)
    async for _ in nft_samples.write_each(namespace):
        pass
    if await missing([features.EGRESS_HOOK, features.FWD], namespace):
        pytest.skip("needs a kernel with the netdev egress hook and fwd")
    limit, responder = fragmenter.TunnelLimit("lo", "10.77.0.0", 0x10, 1280), ProbeNamespace(host_device="lo")
    await checked(fragmenter.TABLE, fragmenter.host_table(limit, responder, 1, 1), namespace)
    assert seen == {each.name for each in FEATURES}


@pytest.mark.quick
@pytest.mark.parametrize("feature", FEATURES, ids=lambda each: each.name)
def test_a_trial_uses_its_feature_and_otherwise_only_its_bases(feature):
    bases, each = set(), feature
    while each := each.base:
        bases.add(each)
    assert set(features.used_by(feature.trial)) - bases == {feature}


@pytest.mark.parametrize("version", ["nft12", "nft13"])
async def test_the_trials_change_nothing_and_work_beside_a_set_that_crashes_an_old_nft(namespace, monkeypatch, version):
    newer = f"{pinned('nft13')}/nft"
    assert not inside(namespace, newer, "add table inet other; add set inet other s { type ipv4_addr; }").returncode
    monkeypatch.setattr(programs, "FOLDERS", (pinned(version), *programs.FOLDERS))
    assert await missing([each for each in FEATURES if "netdev" not in each.trial], namespace) == ()
    assert inventory.tables(namespace) == ["inet other"]


async def test_the_kernel_judges_a_trial_not_only_nft(namespace):
    need("nft")
    assert await program.accepts(JHASH.trial, namespace)
    assert not await program.accepts(JHASH.trial.replace("seed 1 0", "seed 1 0 jump nowhere"), namespace)


@pytest.mark.parametrize(
    ("refused", "script", "expected"),
    [
        ("jhash", SPREAD, (JHASH,)),
        ("jhash|fib", SPREAD, (FIB, JHASH)),
        ("ct count", SPREAD, ()),
        ("inet", SPREAD, (TABLES,)),
        ("ct ", "add rule inet t c ct mark 1 ct count over 5", (CT,)),
        ("ct mark|ct count", "add rule inet t c ct mark 1 ct count over 5", (CT_MARK, CT_COUNT)),
    ],
)
async def test_only_the_most_basic_missing_features_of_a_script_are_named(
    namespace, monkeypatch, tmp_path, refused, script, expected
):
    need("nft")
    refusing_nft(monkeypatch, tmp_path, refused)
    assert await missing(used_by(script), namespace) == expected


@pytest.mark.quick
async def test_a_namespace_that_cannot_be_entered_is_an_error_not_a_missing_feature():
    need("nft")
    with pytest.raises(KernelRefused) as caught:
        await missing(used_by(SPREAD), "bgplb-absent")
    assert caught.value.errno == errno.ENOENT


@pytest.mark.quick
def test_the_advice_names_modules_and_options():
    assert advice([JHASH]) == "the kernel lacks the module nft_hash (CONFIG_NFT_HASH)"
    assert advice([CT_MARK, JHASH]).startswith("the kernel lacks ct mark (CONFIG_NF_CONNTRACK_MARK) and the module ")
    assert advice([]) == ""
