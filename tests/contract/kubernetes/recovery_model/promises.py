"""Compares the cluster and the agents with the model. Each function yields violations."""

from ipaddress import ip_network
from itertools import combinations

from tests.contract.kubernetes.recovery_model.manifests import (
    INHERITED,
    WRITTEN,
    addresses_in,
    addresses_of,
    assignment_of,
    claim_name,
    condition,
    is_managed,
    kind_of,
    locator,
    may_share,
    name_of,
    of_kind,
)

TWINS = {"pool/web": "pool/public", "pool/public": "pool/web"}


def at_event(model, objects, ref, old, new):
    """What must hold in every version of an object."""
    restored = model.restored.get(ref, set())
    gateway = assignment_of(new)
    if gateway and gateway not in (assignment_of(old), model.assignments.get(ref, gateway), *restored):
        yield f"{ref} was assigned {gateway} instead of {model.assignments[ref]}"
    if ref in model.undisturbed and (gone := model.addresses[ref] - addresses_of(new)):
        yield f"{ref} lost {sorted(gone)} while in service"
    for address in addresses_of(new) - addresses_of(old) - restored:
        others = _holders(objects, address) - {ref}
        if rivals := [each for each in others if not may_share(new, objects[each])]:
            yield f"{ref} got {address}, which {rivals} has"
        if not others and address not in model.addresses.get(ref, ()):
            for owner in model.awaited:
                if address in model.addresses[owner] - model.contested.get(owner, set()):
                    yield f"{ref} got {address}, which the vanished {owner} claims"


def at_route(model, ref, route):
    """What must hold for every route that a leader writes."""
    if ref in model.revoked:
        yield f"the absent {ref} got a route"
    elif ref in model.assignments and route.locator != locator(model.assignments[ref]):
        yield f"{ref} was routed to {route.locator} instead of {model.assignments[ref]}"


def at_rest(model, objects, server):
    """What must become true once everything runs."""
    if odd := {ref for ref in objects if kind_of(ref) in WRITTEN} ^ model.declared.keys():
        yield from (f"the deletion of {ref} does not end" if ref in objects else f"{ref} is missing" for ref in odd)
        return
    for kind, check in (("service", _service), ("pool", _pool), ("gateway", _gateway), ("policy", _policy)):
        for ref in of_kind(kind, model.declared):
            yield from (f"{ref} {text}" for text in check(model, objects, server, ref))
    held = {ref: addresses_of(objects[ref]) for ref in of_kind("service", objects)}
    for first, second in combinations(held, 2):
        if held[first] & held[second] and not may_share(objects[first], objects[second]):
            yield f"{first} and {second} have the same address"
    if (foreign := {ref for ref in of_kind("metallb", objects) if not is_managed(objects[ref])}) != model.foreign:
        yield f"MetalLB has {sorted(foreign)} to itself, instead of {sorted(model.foreign)}"
    for ref in (*of_kind("metallb", objects.keys() - foreign), *of_kind("route", objects)):
        if f"pool/{name_of(ref)}" not in {*model.declared, *model.may_claim, *model.lost}:
            yield f"{ref} has outlived its pool"
    for ref in server.egress.routes.keys() - model.declared.keys():
        yield f"the absent {ref} may still send"
    routed = {prefix.partition("/")[0] for route in server.egress.routes.values() for prefix in route.inner}
    for (node, _), each in server.egress.translations.items():
        if extra := {x.partition("/")[0] for x in each.tenants.keys() - {*each.probes, *each.direct_probes}} - routed:
            yield f"{node} still translates {sorted(extra)}"


def _holders(objects, address):
    return {ref for ref in of_kind("service", objects) if address in addresses_of(objects[ref])}


def _rivals(objects, ref, address):
    return {each for each in _holders(objects, address) - {ref} if not may_share(objects[ref], objects[each])}


def _names_claim(text, owners):
    return any(f"'bgplb claim release {claim_name(owner)}'" in str(text) for owner in owners)


def _is_blocked(model, objects, pool):
    """Whether the pool waits for its EdgeGateway, or says that its vanished twin holds its prefix."""
    twin = {TWINS.get(pool)} & model.may_claim - model.declared.keys()
    return "group/group" not in model.declared or _names_claim(objects[pool].get("status"), twin)


def _service(model, objects, server, ref):
    found, options = objects[ref], model.declared[ref]
    has, waiting = addresses_of(found), condition(found, "Waiting")
    if not has:
        yield from _pending_service(model, objects, ref, waiting)
        return
    if waiting:
        yield f"has {sorted(has)}, but says {waiting['message']}"
    closed = {str(x) for prefixes in server.agents.closed.values() for each in prefixes for x in ip_network(each)}
    if has & closed:
        yield f"has {sorted(has & closed)}, which the edge keeps closed"
    if not has <= addresses_in(options["pool"]) or ("ask" in options and has != {options["ask"]}):
        yield f"has {sorted(has)}, although it asks for {options}"
    if len(has) not in {"both": (2,), "prefer": (1, 2)}.get(options["family"], (1,)):
        yield f"has {sorted(has)} for the families {options['family']}"
    changed = condition(found, "AddressChanged")
    if changed and not all(address in changed["message"] for address in has):
        yield f"has {sorted(has)}, but says {changed['message']}"
    if gone := model.addresses.get(ref, set()) - has:
        available = gone & model.pool_addresses(ref) - model.contested.get(ref, set())
        if not changed:
            yield f"has {sorted(has)} instead of {sorted(gone)}, without a condition"
        elif available == gone and not any(_rivals(objects, ref, address) for address in gone):
            yield f"did not get back {sorted(gone)}, which is free: {changed['message']}"


def _pending_service(model, objects, ref, waiting):
    options = model.declared[ref]
    pool, offered = f"pool/{options['pool']}", model.pool_addresses(ref)
    if pool in model.declared and _is_blocked(model, objects, pool):
        return  # the pool's own status explains it
    if options["pool"] == INHERITED and pool not in model.declared and f"metallb/{INHERITED}" not in model.foreign:
        return  # it has not asked bgplb for anything
    if waiting is None:
        yield "has neither an address nor a reason"
        return
    wanted = {options["ask"]} if "ask" in options else set()
    free = {":" in address for address in offered if not _holders(objects, address)}
    needed = {"4": {False}, "6": {True}, "both": {False, True}}.get(options["family"])
    is_full = not needed <= free if needed else not free
    own = model.addresses.get(ref, set()) - model.contested.get(ref, set())
    is_entitled = own and own <= offered and len(own) >= len(needed or ()) and ref in model.awaited
    is_entitled = is_entitled and not any(_rivals(objects, ref, address) for address in own)
    is_true = {
        "NoSuchPool": pool not in model.declared,
        "PoolFull": is_full,
        "NoSuchFamily": is_full,
        "OutsidePool": wanted - offered,
        "AddressExcluded": wanted - offered,
        "AddressTaken": any(_rivals(objects, ref, address) for address in wanted),
        "AddressClaimed": _names_claim(waiting["message"], model.may_claim - {ref}) and not is_entitled,
    }
    if not is_true.get(waiting["reason"]):
        yield f"is pending with {waiting['reason']}: {waiting['message']}"


def _pool(model, objects, server, ref):
    found, name = objects[ref], name_of(ref)
    status = found.get("status", {})
    if status.get("observedGeneration") != found["metadata"]["generation"]:
        yield "has no current status"
    elif not _is_blocked(model, objects, ref):
        if not condition(found, "Ready") or status.get("owner") != server.agents.owners().get(name):
            yield f"is not served as it says: {status}"
        held = {address for each in of_kind("service", objects) for address in addresses_of(objects[each])}
        if status.get("addressesUsed", 0) != len(used := held & addresses_in(name)):
            yield f"counts {status.get('addressesUsed')} of {len(used)} used addresses"
        if bool(condition(found, "Shrinking")) != bool(used - addresses_in(name, model.declared[ref]["length"])):
            yield f"has the wrong condition Shrinking for {sorted(used)}"
        if objects.get(f"route/{name}", {}).get("status", {}).get("activePeer") != status.get("owner"):
            yield "disagrees with its RouteAdvertisement"
        if "WriteFailed" in str(status):
            yield "cannot update MetalLB, although that runs"
        if condition(found, "Claimed") and not model.may_claim:
            yield "reports claims, although nothing has vanished"


def _offers_egress(model, gateway):
    return {"group/group", f"pool/{gateway}", f"gateway/{gateway}"} <= model.declared.keys()


def _gateway(model, objects, server, ref):
    status, name = objects[ref].get("status", {}), name_of(ref)
    users = sum(assignment_of(objects[each]) == name for each in of_kind("policy", objects))
    if not status:
        yield "has no status"
    elif _offers_egress(model, name):
        if not condition(objects[ref], "Ready") or status.get("policies", 0) != users:
            yield f"should serve {users} policies, but says {status}"
        if f"metallb/{name}" in objects:
            yield "has an address that MetalLB may give to a Service"


def _policy(model, objects, server, ref):
    found, route = objects[ref], server.egress.routes.get(ref)
    gateway = assignment_of(found)
    if "status" not in found or gateway != model.assignments.get(ref, gateway):
        yield f"should have {model.assignments.get(ref, 'a status')}, but says {found.get('status')}"
    elif gateway is None and any(_offers_egress(model, name_of(each)) for each in of_kind("gateway", model.declared)):
        yield "is not assigned"
    elif route and (f"gateway/{gateway}" not in model.declared or route.locator != locator(gateway)):
        yield f"sends through {route.locator}, but says {found['status']}"
    elif bool(condition(found, "Ready")) != bool(route) or (_offers_egress(model, gateway) and not route):
        yield f"has the route {route}, and says {found['status']}"
