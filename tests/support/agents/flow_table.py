"""An in-memory conntrack table in place of `dataplane.conntrack.query`."""

from ipaddress import ip_address

from dataplane.conntrack import query, wire


def flow(source, target, *, snat=None, dnat=None, protocol=wire.TCP, answered=True):
    """Build an entry from "ADDRESS:PORT" texts. `snat` and `dnat` are its source and its target after NAT."""
    ends = (each.rpartition(":") for each in (source, target, dnat or target, snat or source))
    packed = [part for address, _, port in ends for part in (ip_address(address).packed, int(port).to_bytes(2))]
    translated = query.SOURCE_NAT * bool(snat) | query.DESTINATION_NAT * bool(dnat)
    return wire.Connection(protocol, *packed, 0, wire.CONFIRMED | wire.SEEN_REPLY * answered | translated, 60)


def flow_table(monkeypatch, *flows, namespace=None):
    """Return the set of entries that the product now reads and deletes from."""

    def entries(status, mask, where=None):
        return [each for each in tables[where] if each.status & mask == status]

    tables = {namespace: set(flows)}
    monkeypatch.setattr(query, "entries", entries)
    monkeypatch.setattr(query, "delete", lambda ended, where=None: tables[where].difference_update(ended))
    return tables[namespace]
