"""What the operator has done, and what the manual therefore promises. It never reads bgplb's claims."""

from dataclasses import dataclass, field

from tests.contract.kubernetes.recovery_model.manifests import (
    addresses_in,
    addresses_of,
    assignment_of,
    is_managed,
    of_kind,
)


@dataclass
class Model:
    declared: dict = field(default_factory=dict)
    """The options of each object that should be in the cluster."""
    lost: dict = field(default_factory=dict)
    """The options of each object that the cluster has lost, and that can be applied again."""
    addresses: dict = field(default_factory=dict)
    """What each Service had when the site was last settled, unless its owner has given that up."""
    assignments: dict = field(default_factory=dict)
    awaited: set = field(default_factory=set)
    """The Services that lost their addresses with the cluster, and have not been served since."""
    undisturbed: set = field(default_factory=set)
    """The Services in service that no step has given a reason to lose an address, even briefly."""
    contested: dict = field(default_factory=dict)
    """By Service, those of its addresses that a restore has given to another since."""
    restored: dict = field(default_factory=dict)
    """The addresses or the assignment that the operator's restore itself put into a status."""
    may_claim: set = field(default_factory=set)
    """The objects that left the cluster without a deletion that the server knows of."""
    revoked: set = field(default_factory=set)
    """The policies that are known to be absent, so that no route may be written for them."""
    foreign: set = field(default_factory=set)
    """The IPAddressPools that are MetalLB's own."""
    stopped: set = field(default_factory=set)
    saved: set = field(default_factory=set)
    """Which of snapshot, export and backup exist."""

    def pool_addresses(self, service):
        pool = self.declared[service]["pool"]
        options = self.declared.get(f"pool/{pool}")
        return addresses_in(pool, options["length"]) if options else set()

    def write(self, ref, options):
        before = self.declared.get(ref) or self.lost.pop(ref, None)
        self.declared[ref] = options
        self.revoked.discard(ref)
        if before is not None and any(before.get(x) != options.get(x) for x in ("pool", "family", "ask", "share")):
            self.undisturbed.discard(ref)
        if before is not None and before.get("share") != options.get("share"):  # MetalLB chooses who must leave
            self.undisturbed -= {x for x, held in self.addresses.items() if held & self.addresses.get(ref, set())}
        self._follow_wishes(ref)

    def _follow_wishes(self, ref):
        """A Service gives up the addresses that its manifest rules out."""
        if ref not in self.addresses:
            return
        options = self.declared[ref]
        kept = self.addresses[ref] & addresses_in(options["pool"])
        kept = {each for each in kept if options["family"] != ("4" if ":" in each else "6")}
        self.addresses[ref] = kept & {options["ask"]} if "ask" in options else kept

    def delete(self, ref):
        del self.declared[ref]
        if self.stopped:
            self.may_claim.add(ref)
        self.give_up(ref)

    def give_up(self, ref):
        for promises in (self.addresses, self.assignments, self.contested):
            promises.pop(ref, None)
        self.awaited.discard(ref)
        self.undisturbed.discard(ref)

    def replace_cluster(self, declared, objects):
        """The cluster now has these objects: none after a rebuild, or those of a snapshot."""
        self.may_claim |= self.declared.keys()
        self.lost = {ref: options for ref, options in (self.lost | self.declared).items() if ref not in declared}
        self.declared, self.restored = dict(declared), {}
        self.foreign = {ref for ref in of_kind("metallb", objects) if not is_managed(objects[ref])}
        self.revoked -= declared.keys()
        self.undisturbed = {ref for ref in self.undisturbed if addresses_of(objects.get(ref)) == self.addresses[ref]}
        self.awaited = self.addresses.keys() - self.undisturbed
        for ref in declared:
            self._follow_wishes(ref)
            self.restore_status(ref, objects[ref])

    def restore_status(self, ref, found):
        self.restored[ref] = addresses_of(found) or {assignment_of(found)}

    def replace_store(self, then):
        """The server is back at the model `then`. What neither it nor the cluster remembers is gone."""
        self.may_claim |= then.may_claim | then.declared.keys()
        self.revoked -= then.declared.keys()
        for ref in list(self.awaited):
            if then.addresses.get(ref) != self.addresses[ref]:
                self.give_up(ref)
        for ref in self.assignments.keys() - self.declared.keys():
            if then.assignments.get(ref) != self.assignments[ref]:
                self.give_up(ref)

    def settle(self, objects):
        """Take what the objects now have as promised."""
        self.undisturbed = {ref for ref in of_kind("service", self.declared) if addresses_of(objects.get(ref))}
        for ref in self.undisturbed:
            self.addresses[ref] = addresses_of(objects[ref])
            self.contested.pop(ref, None)
        self.awaited -= self.undisturbed
        held = {address for ref in self.undisturbed for address in self.addresses[ref]}
        for ref in self.addresses.keys() - self.undisturbed:
            partners = (x for x in self.undisturbed if "share" in self.declared[x])
            shared = {address for x in partners for address in self.addresses[x]}
            self.contested.setdefault(ref, set()).update(self.addresses[ref] & held - shared)
        policies = of_kind("policy", self.declared)
        self.assignments |= {ref: gateway for ref in policies if (gateway := assignment_of(objects.get(ref)))}
        self.revoked = set(of_kind("policy", self.may_claim - self.declared.keys()))
        self.may_claim -= self.declared.keys() - (set(of_kind("service", self.declared)) - self.undisturbed)
        self.restored = {}
