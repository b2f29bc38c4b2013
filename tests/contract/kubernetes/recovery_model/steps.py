"""Chooses a random step that makes sense in the model's state. The pools are small, so that addresses are scarce."""

from tests.contract.kubernetes.recovery_model.manifests import addresses_in, kind_of, name_of, of_kind

FIRST = (
    "set group/group pool/dual pool/out-1 gateway/out-1; set pool/web length=30",
    "set service/s0 service/s1 policy/p0 policy/p1 policy/p2; set service/s2 pool=dual family=both",
    "set pool/out-2 gateway/out-2",
    "inherit pool/old; set service/s20 service/s21 service/s22 pool=old",
    "delete service/s20; take-over pool/old",
    "save snapshot; save export; save backup",
)
SERVICES = [f"service/s{number}" for number in range(14)]
POLICIES = [f"policy/p{number}" for number in range(8)]


def next_step(random, model):
    if model.stopped and random.random() < 0.45:
        return "start " + " ".join(sorted(model.stopped))
    weights = {_new_service: 16, _edit_service: 12, _delete: 10, _policy: 5, _pool: 4, _gateway: 3, _late: 14}
    if not model.stopped:
        weights |= {_outage: 6, _save: 7, _rebuild: 3, _restore: 6, _command: 5, _delete_pool: 2, _migrate: 4}
    while not (step := random.choices(list(weights), list(weights.values()))[0](random, model)):
        pass
    return step


def _any(random, refs):
    return random.choice(sorted(refs)) if refs else None


def _request(random, pool):
    return "ask=" + _any(random, [each for each in addresses_in(pool, "29") if "." in each])


def _new_service(random, model):
    ref, pool = _any(random, {*SERVICES} - {*model.declared, *model.lost}), random.choice(("web", "dual"))
    family = random.choice(("4", "4", "prefer") if pool == "web" else ("4", "6", "both", "prefer"))
    options = [f"pool={pool}", f"family={family}"]
    options += ["share=a"] if random.random() < 0.3 else []
    options += [_request(random, pool)] if family == "4" and random.random() < 0.25 else []
    return ref and f"set {ref} {' '.join(options)}"


def _edit_service(random, model):
    if (ref := _any(random, model.declared.keys() & SERVICES)) is None:
        return None
    options = model.declared[ref]
    edits = [f"ports={random.randint(2, 9)}", "share=" if "share" in options else "share=a"]
    if options["family"] == "4":
        edits.append(_request(random, options["pool"]))
    if "ask" in options:
        edits.append("ask=")
    elif options["family"] != "6":
        edits.append("family=" + random.choice(("4", "prefer", "both")[: 3 if options["pool"] == "dual" else 2]))
        edits += [f"pool={'web' if options['pool'] == 'dual' else 'dual'}"] if options["family"] != "both" else []
    return f"set {ref} {random.choice(edits)}"


def _delete(random, model):
    ref = _any(random, [each for each in model.declared if kind_of(each) in ("service", "policy", "gateway")])
    return ref and f"delete {ref}"


def _delete_pool(random, model):
    used = {each.get("pool") for each in model.declared.values()} | {*map(name_of, of_kind("gateway", model.declared))}
    ref = _any(random, [each for each in of_kind("pool", model.declared) if name_of(each) not in used])
    return ref and f"delete {ref}"


def _migrate(random, model):
    """Both ways in one step, because bgplb cannot recover a pool that MetalLB has when the cluster is lost."""
    is_whole = {"group/group", "pool/old"} <= model.declared.keys()
    is_awaited = any(ref not in SERVICES for ref in model.awaited)
    return is_whole and not is_awaited and "hand-back pool/old; take-over pool/old"


def _policy(random, model):
    ref = _any(random, {*POLICIES} - {*model.declared})
    return ref and f"set {ref}"


def _pool(random, model):
    return f"set pool/{random.choice(('web', 'dual'))} length={random.choice((28, 29, 30, 30))}"


def _gateway(random, model):
    ref = _any(random, {f"gateway/out-{number}" for number in (1, 2, 3)} - {*model.declared})
    return ref and f"set pool/{name_of(ref)} {ref}"


def _late(random, model):
    lost = [ref for ref in sorted(model.lost) if kind_of(ref) != "metallb"]
    basics = [ref for ref in lost if kind_of(ref) in ("group", "pool")]
    refs = basics or random.sample(lost, min(len(lost), random.randint(1, 3)))
    return refs and f"apply {' '.join(refs)}"


def _command(random, model):
    claimants = {ref for ref, held in (model.addresses | model.assignments).items() if held} - {*model.declared}
    if claimants and random.random() < 0.5:
        return f"release {_any(random, claimants)}"
    policy, gateway = _any(random, model.assignments.keys() & model.declared), f"out-{random.randint(1, 3)}"
    is_served = {"group/group", f"pool/{gateway}", f"gateway/{gateway}"} <= model.declared.keys()
    return policy and is_served and model.assignments[policy] != gateway and f"reassign {policy} {gateway}"


def _outage(random, model):
    return random.choice(("stop orchestrator", "stop orchestrator", "stop metallb", "stop link", "restart-api"))


def _save(random, model):
    return "save " + random.choice(("snapshot", "export", "backup") if "snapshot" in model.saved else ("snapshot",))


def _restore(random, model):
    if "snapshot" in model.saved and random.random() < 0.5:
        return random.choice(("restore-snapshot", "stop orchestrator; restore-snapshot; start orchestrator"))
    return "restore-backup"


def _rebuild(random, model):
    source = random.choice(("", "", "", " export", " export managers", " export status", " export managers status"))
    refs = [ref for ref in sorted(model.declared) if random.random() < 0.85]
    refs += ["peer/*", "route/*"] if source else []  # the manual says to leave out IPAddressPools
    random.shuffle(refs)
    actions = [
        source and random.random() < 0.6 and "save export",
        random.random() < 0.5 and "stop orchestrator",
        f"rebuild{source}",
        random.random() < 0.6 and _new_service(random, model),
        f"apply {' '.join(refs)}",
    ]
    return "; ".join(filter(None, actions))
