"""Objects that are invalid on their own, as (label, text, start of the error message).

A real API server must reject them too (tests/contract/kubernetes/test_api.py).
"""

from tests.support.config.texts import BOTH, EDGE_GATEWAY, ONE_EDGE, POOL, edges_text

FIRST = "EIPPool/external-ip-pool-1"

ONE = [
    *(
        (
            f"{field}: {error}",
            f"{POOL}  {field}: [{{protocol: TCP, port: 80, {entry}}}]\n",
            f"{FIRST}: spec.{field}[0].{error}",
        )
        for field, entry, error in (
            ("portMappings", "to: 192.0.2.200", "to: value '192.0.2.200': must be an address within"),
            ("portMappings", "to: 192.0.2.1, endPort: 79", "endPort: value '79': must be at least port"),
            ("portMappings", "to: 192.0.2.1, sources: []", "sources: value '[]': must be a list of 1"),
            ("portMappings", "to: 192.0.2.1, sources: ['::/0']", "sources[0]: value '::/0': must be of the same IP"),
            ("portMappings", "to: 192.0.2.1, sources: [any]", "sources[0]: value 'any': must be an address, or"),
            ("portMappings", "to: 192.0.2.1, sources: [10.0.0.1/8]", "sources[0]: value '10.0.0.1/8': "),
            ("portMappings", "to: 192.0.2.1, sources: [10.0.0.0/08]", "sources[0]: value '10.0.0.0/08': must be"),
            ("portMappings", "to: 192.0.2.1, deny: ['::/0']", "deny[0]: value '::/0': must be of the same IP"),
            ("portMappings", "to: 192.0.2.1, deny: [none]", "deny[0]: value 'none': must be an address, or"),
            ("portMappings", "to: 192.0.2.1, allowLists: []", "allowLists: value '[]': must be a list of 1"),
            ("portMappings", "to: 192.0.2.1, denyLists: [spam]", "denyLists: value 'spam': must be the name of an"),
            ("portMappings", "to: 192.0.2.1, limit: {rate: 5/d}", "limit.rate: value '5/d': must be 1 to 999999 per"),
            ("portMappings", "to: 192.0.2.1, limit: {connections: 0}", "limit.connections: value '0': must be"),
            ("sharedPorts", "endPort: 79", "endPort: value '79': must be at least port"),
            ("forwards", "address: 192.0.2.200", "address: value '192.0.2.200': must be an address within"),
            ("forwards", "address: 192.0.2.1, to: 127.0.0.1", "to: value '127.0.0.1': must be a unicast"),
            ("forwards", "address: 192.0.2.1, to: 'fd00::1'", "to: value 'fd00::1': must be of the same IP version"),
            ("forwards", "address: 192.0.2.1, to: 192.168.1.300", "to: value '192.168.1.300': must be a unicast"),
            ("forwards", "address: 192.0.2.1, to: Gateway", "to: value 'Gateway': must be a unicast"),
            ("forwards", "address: 192.0.2.1, to: nas..lan", "to: value 'nas..lan': must be a unicast"),
            (
                "forwards",
                "address: 192.0.2.1, to: nas, masquerade: false",
                "masquerade: value 'false': must be true if",
            ),
            *(
                ("forwards", f"address: 192.0.2.1, {fields}", message)
                for fields, message in (
                    ("backup: {toPort: 80}", "backup: value 'a mapping': must be another host or port"),
                    ("backup: {to: 127.0.0.1}", "backup.to: value '127.0.0.1': must be a unicast"),
                    ("backup: {to: 'fd00::1'}", "backup.to: value 'fd00::1': must be of the same IP version"),
                    ("endPort: 81, backup: {toPort: 65535}", "backup.toPort: value '65535': must be equal"),
                    ("check: None, backup: {toPort: 81}", "backup: value 'a mapping': must be left out if check"),
                    ("masquerade: false, backup: {to: nas}", "masquerade: value 'false': must be true if"),
                )
            ),
            ("forwards", "address: 192.0.2.1, endPort: 81, toPort: 65535", "toPort: value '65535': must be equal"),
            ("forwards", "address: 192.0.2.1, udpRequest: ab", "udpRequest: value 'ab': must be left out"),
            (
                "forwards",
                "address: 192.0.2.1, checkIntervalSeconds: 0",
                "checkIntervalSeconds: value '0': must be",
            ),
        )
    ),
    ("label with a space at its end", POOL + "  label: 'a '\n", f"{FIRST}: spec.label: value 'a ': must be up to 40"),
    (
        "aggregateIPv6 alone",
        POOL.replace("aggregate: 192.0.2.0/24", "aggregateIPv6: 2001:db8::/32"),
        f"{FIRST}: spec.aggregateIPv6: value '2001:db8::/32': must be given together with aggregate",
    ),
    (
        "health check outside the pool",
        POOL + "  healthCheck: {address: 192.0.2.200, port: 80}\n",
        f"{FIRST}: spec.healthCheck.address: value '192.0.2.200': must be an address within spec.addresses",
    ),
    (
        "health check with a header in its path",
        POOL + "  healthCheck: {address: 192.0.2.10, port: 80, path: '/ HTTP/1.1'}\n",
        f"{FIRST}: spec.healthCheck.path: value '/ HTTP/1.1': must be up to 256 ASCII characters without spaces",
    ),
    (
        "TCP health check with a host",
        POOL + "  healthCheck: {address: 192.0.2.10, port: 80, host: www.example.com}\n",
        f"{FIRST}: spec.healthCheck.host: value 'www.example.com': must be given together with path",
    ),
    (
        "HTTPS health check without a path",
        POOL + "  healthCheck: {address: 192.0.2.10, port: 443, scheme: HTTPS}\n",
        f"{FIRST}: spec.healthCheck.scheme: value 'HTTPS': must be HTTP unless path is given",
    ),
    (
        "certificate verification without a host",
        POOL + "  healthCheck: {address: 192.0.2.10, port: 443, path: /, scheme: HTTPS, verifyCertificate: true}\n",
        f"{FIRST}: spec.healthCheck.verifyCertificate: value 'true': must be false unless scheme is HTTPS",
    ),
    (
        "per-edge failover with session addresses",
        POOL + "  failover: PerEdge\n  sessionAddresses: [10.10.0.200]\n",
        f"{FIRST}: spec.failover: value 'PerEdge': must be Automatic or Manual in a pool with sessionAddresses",
    ),
    (
        "spread with session addresses",
        POOL + "  spread: 2\n  sessionAddresses: [10.10.0.200]\n",
        f"{FIRST}: spec.spread: value '2': must be 1 in a pool with sessionAddresses",
    ),
    ("spread of zero", POOL + "  spread: 0\n", f"{FIRST}: spec.spread: value '0': must be 1 to 16"),
    ("spread above the limit", POOL + "  spread: 17\n", f"{FIRST}: spec.spread: value '17': must be 1 to 16"),
    (
        "unknown field",
        POOL + "  colour: red\n",
        f"{FIRST}: spec.colour: value 'red': unknown field; known here: aggregate",
    ),
    (
        "wrong type",
        POOL.replace("autoAssign: false", "autoAssign: 'no'"),
        f"{FIRST}: spec.autoAssign: value 'no': must be true or false",
    ),
    (
        "not a list",
        POOL.replace("  addresses:\n    - 192.0.2.0/26", "  addresses: 192.0.2.0/26"),
        f"{FIRST}: spec.addresses: value '192.0.2.0/26': must be a list of 1 to 64 entries within aggregate, IPv4 "
        "of /16",
    ),
    (
        "host bits",
        POOL.replace("192.0.2.0/26", "192.0.2.7/26"),
        f"{FIRST}: spec.addresses[0]: value '192.0.2.7/26': host bits are set; the prefix is 192.0.2.0/26",
    ),
    (
        "host bits in the aggregate",
        POOL.replace("192.0.2.0/24", "192.0.2.1/24"),
        f"{FIRST}: spec.aggregate: value '192.0.2.1/24': host bits are set; the prefix is 192.0.2.0/24",
    ),
    *(
        (
            f"entry {entry}",
            BOTH.replace("192.0.2.0/26", f"'{entry}'"),
            f"{FIRST}: spec.addresses[0]: value '{entry}': must be {allowed}",
        )
        for entry, allowed in (
            ("192.0.2.20-192.0.2.3", "a range of two full addresses"),
            ("192.0.2.10-20", "a range of two full addresses"),
            ("192.0.2.10-2001:db8::1", "a range of two full addresses"),
            ("192.0.2.250-192.0.3.4", "within aggregate"),
            ("2001:db9::1", "within aggregate"),
            ("192.0.2.010", "an IPv4 prefix"),
            ("2001:db8::%eth0/64", "an IPv4 prefix"),
        )
    ),
    *(
        (
            f"unroutable {entry}",
            POOL.replace("192.0.2.0/24", "::/0" if ":" in entry else "0.0.0.0/0").replace("192.0.2.0/26", entry),
            f"{FIRST}: spec.addresses[0]: value '{entry}': must be routable, but",
        )
        for entry in (
            "0.0.0.0/24",
            "127.0.0.1",
            "169.254.1.0/24",
            "224.0.0.1-224.0.0.9",
            "255.255.255.255/32",
            "::1",
            "fe80::/64",
            "ff02::/64",
        )
    ),
    (
        "IPv6 host without brackets",
        POOL + "  healthCheck: {address: 192.0.2.10, port: 80, path: /, host: '2001:db8::1'}\n",
        f"{FIRST}: spec.healthCheck.host: value '2001:db8::1': must be a host name or IP address",
    ),
    (
        "outside the aggregate",
        POOL.replace("192.0.2.0/26", "192.0.3.0/26"),
        f"{FIRST}: spec.addresses[0]: value '192.0.3.0/26': must be a prefix within the aggregate 192.0.2.0/24",
    ),
    (
        "too wide",
        POOL.replace("192.0.2.0/24", "10.0.0.0/8").replace("192.0.2.0/26", "10.0.0.0/15"),
        f"{FIRST}: spec.addresses[0]: value '10.0.0.0/15': must be an IPv4 prefix of /16 to /32 or an IPv6 prefix of "
        "/32 to "
        "/128 without host bits, such as 192.0.2.0/26 or 2001:db8:2::/64",
    ),
    (
        "IPv6 without its aggregate",
        POOL.replace("    - 192.0.2.0/26\n", "    - 192.0.2.0/26\n    - 2001:db8:2::/64\n"),
        f"{FIRST}: spec.addresses[1]: value '2001:db8:2::/64': must be a prefix within an aggregate of its family: "
        "give "
        "aggregateIPv6 as well",
    ),
    (
        "IPv4 in an IPv6 aggregate",
        POOL.replace("192.0.2.0/24", "2001:db8::/32"),
        f"{FIRST}: spec.addresses[0]: value '192.0.2.0/26': must be a prefix within an aggregate of its family: the "
        "aggregate "
        "is 2001:db8::/32",
    ),
    (
        "IPv6 outside its aggregate",
        BOTH.replace("2001:db8:2::/64", "2001:db9:2::/64"),
        f"{FIRST}: spec.addresses[1]: value '2001:db9:2::/64': must be a prefix within the aggregate 2001:db8::/32",
    ),
    (
        "IPv6 with host bits",
        BOTH.replace("2001:db8:2::/64", "2001:db8:2::1/64"),
        f"{FIRST}: spec.addresses[1]: value '2001:db8:2::1/64': host bits are set; the prefix is 2001:db8:2::/64",
    ),
    (
        "IPv6 too wide",
        BOTH.replace("2001:db8::/32", "2001:d00::/24").replace("2001:db8:2::/64", "2001:d00::/31"),
        f"{FIRST}: spec.addresses[1]: value '2001:d00::/31': must be an IPv4 prefix of /16 to /32 or an IPv6 prefix "
        "of /32 to",
    ),
    (
        "two IPv6 aggregates",
        BOTH.replace("192.0.2.0/24", "2001:db8::/32").replace("192.0.2.0/26, ", ""),
        f"{FIRST}: spec.aggregateIPv6: value '2001:db8::/32': must be left out, as aggregate is an IPv6 prefix "
        "already, 2001:db8::/32",
    ),
    (
        "an IPv4 prefix as IPv6 aggregate",
        BOTH.replace("2001:db8::/32", "192.0.2.0/24"),
        f"{FIRST}: spec.aggregateIPv6: value '192.0.2.0/24': must be an IPv6 prefix of /128 or shorter without host "
        "bits",
    ),
    (
        "overlap within a pool",
        POOL.replace("    - 192.0.2.0/26\n", "    - 192.0.2.0/26\n    - 192.0.2.32/27\n"),
        f"{FIRST}: spec.addresses[1]: value '192.0.2.32/27': must be a prefix that does not overlap 192.0.2.0/26 of "
        "the",
    ),
    (
        "selector without values",
        POOL + "    namespaceSelectors: [{matchExpressions: [{key: team, operator: In}]}]\n",
        f"{FIRST}: spec.serviceAllocation.namespaceSelectors[0].matchExpressions[0].values: default '[]': must be "
        "at least one value with In and NotIn, and none with Exists and DoesNotExist",
    ),
    (
        "a label's key",
        POOL + "    namespaceSelectors: [{matchLabels: {-team: web}}]\n",
        f"{FIRST}: spec.serviceAllocation.namespaceSelectors[0].matchLabels",
    ),
    (
        "a label's value",
        POOL + "    serviceSelectors: [{matchLabels: {team: 'web shop'}}]\n",
        f"{FIRST}: spec.serviceAllocation.serviceSelectors[0].matchLabels",
    ),
    (
        "excluded from elsewhere",
        POOL + "  excluded: [192.0.2.0, 192.0.2.64/30]\n",
        f"{FIRST}: spec.excluded[1]: value '192.0.2.64/30': must be an address within spec.addresses",
    ),
    (
        "excluded and no address",
        POOL + "  excluded: [192.0.2.1/26]\n",
        f"{FIRST}: spec.excluded[0]: value '192.0.2.1/26': ",
    ),
    (
        "reserved from elsewhere",
        POOL + "  reservations: [{address: 192.0.2.64, namespace: shops, name: web}]\n",
        f"{FIRST}: spec.reservations[0].address: value '192.0.2.64': must be an address within spec.addresses",
    ),
    (
        "reserved twice",
        POOL + "  reservations: [{address: 192.0.2.1, namespace: a, name: b}, "
        "{address: 192.0.2.1, namespace: c, name: d}]\n",
        f"{FIRST}: spec.reservations[1].address: value '192.0.2.1': must be an address that is not in the list already",
    ),
    (
        "unknown gateway reference",
        POOL.replace("gatewayRef: edge-gateway", "gatewayRef: other"),
        f"{FIRST}: spec.gatewayRef: value 'other': must be the name of an EdgeGateway (edge-gateway)",
    ),
    (
        "name",
        POOL.replace("name: external-ip-pool-1", "name: Pool_1"),
        "EIPPool/Pool_1: metadata.name: value 'Pool_1': must be a DNS label: 1 to 63 of a-z, 0-9 and '-', not "
        "beginning or "
        "ending with '-' (RFC 1123)",
    ),
    (
        "api version",
        POOL.replace("v1alpha1", "v1"),
        f"{FIRST}: apiVersion: value 'networking.example.net/v1': must be networking.example.net/v1alpha1",
    ),
    (
        "no metadata",
        "apiVersion: networking.example.net/v1alpha1\nkind: EIPPool\nspec: {aggregate: 192.0.2.0/24, addresses: "
        "[192.0.2.0/26], gatewayRef: edge-gateway}\n",
        "EIPPool/?: metadata: missing: must be a mapping with name",
    ),
]
"""EIPPools."""

TUNNEL = EDGE_GATEWAY + "  tunnel: "
GROUPS = [
    ("mtu too small", TUNNEL + "{mtu: 1279}\n", "spec.tunnel.mtu: value '1279': must be 1280 to 1420 bytes"),
    ("mtu too large", TUNNEL + "{mtu: 1421}\n", "spec.tunnel.mtu: value '1421': must be 1280 to 1420 bytes"),
    (
        "mtu a text",
        TUNNEL + "{mtu: '1300'}\n",
        "spec.tunnel.mtu: value '1300': must be a whole number: 1280 to 1420 bytes",
    ),
    ("loopback tunnels", TUNNEL + "{ipv4: 127.1.0.0/16}\n", "spec.tunnel.ipv4: value '127.1.0.0/16': must be routable"),
    ("port base", TUNNEL + "{portBase: 65300}\n", "spec.tunnel.portBase: value '65300': must be 1024 to 65280"),
    (
        "tunnel range too small",
        TUNNEL + "{ipv4: 10.77.0.0/20}\n",
        "spec.tunnel.ipv4: value '10.77.0.0/20': must be an IPv4 prefix of /16 or shorter without host bits, such",
    ),
    (
        "probes within the tunnels",
        TUNNEL + "{probe: {ipv4: 10.77.1.0/24}}\n",
        "spec.tunnel.probe.ipv4: value '10.77.1.0/24': must be a prefix that does not overlap tunnel.ipv4, "
        "10.77.0.0/16",
    ),
    (
        "tunnels over a pool",
        TUNNEL + "{ipv4: 192.0.0.0/16}\n",
        "spec.tunnel.ipv4: value '192.0.0.0/16': must be a prefix that does not overlap 192.0.2.0/26 of EIPPool/ext",
    ),
    (
        "probes over a pool",
        TUNNEL + "{probe: {ipv4: 192.0.2.0/24}}\n",
        "spec.tunnel.probe.ipv4: value '192.0.2.0/24': must be a prefix that does not overlap 192.0.2.0/26 of "
        "EIPPool/external-ip-pool-1",
    ),
    (
        "node selector",
        EDGE_GATEWAY.replace("gateways: [gw-a, gw-b]", "nodeSelector: {role: gateway}"),
        "spec.nodeSelector: value 'a mapping': must be left out: it works only in Kubernetes; list the names "
        "of the gateways",
    ),
    (
        "names and a selector",
        EDGE_GATEWAY + "  nodeSelector: {role: gateway}\n",
        "spec.gateways: value 'a list': must be either gateways or nodeSelector, not both and not none",
    ),
    (
        "no gateways",
        EDGE_GATEWAY.replace("  gateways: [gw-a, gw-b]\n", ""),
        "spec.gateways: missing: must be either gateways or nodeSelector, not both and not none",
    ),
    (
        "on store loss",
        EDGE_GATEWAY + "  failover: {onStoreLoss: panic}\n",
        "spec.failover.onStoreLoss: value 'panic': must be hold or withdraw",
    ),
    (
        "profile",
        EDGE_GATEWAY + "  failover: {profile: slow}\n",
        "spec.failover.profile: value 'slow': must be fast, lan or wan",
    ),
    (
        "two edges at one place",
        EDGE_GATEWAY.replace("asn: 64512}", "asn: 64512}, {name: edge-2, endpoint: 203.0.113.1, asn: 64512}"),
        "spec.edges[1].endpoint: value '203.0.113.1': must be an endpoint that is not in the list already, as number 1",
    ),
    (
        "a gateway on two LANs",
        EDGE_GATEWAY + "  lans: [{name: home, gateways: [gw-a]}, {name: cabin, gateways: [gw-b, gw-a]}]\n",
        "spec.lans[1].gateways[1]: value 'gw-a': must be a gateway that is on no other LAN",
    ),
    (
        "two edges of one name",
        EDGE_GATEWAY.replace("asn: 64512}", "asn: 64512}, {name: edge-1, endpoint: 203.0.113.9, asn: 64512}"),
        "spec.edges[1].name: value 'edge-1': must be a name that is not in the list already, as number 1",
    ),
    (
        "more edges than there are tables",
        EDGE_GATEWAY.replace(ONE_EDGE, edges_text(65)),
        "spec.edges: value 'a list': must be a list of 1 to 64 edges, each with name, endpoint and asn",
    ),
    (
        "no edge",
        EDGE_GATEWAY.replace(ONE_EDGE, ""),
        "spec.edges: value '[]': must be a list of 1 to 64 edges, each with name, endpoint and asn",
    ),
    (
        "endpoint with a port",
        EDGE_GATEWAY.replace("203.0.113.1", "'203.0.113.1:51820'"),
        "spec.edges[0].endpoint: value '203.0.113.1:51820': must be an IP address or a host name, without a port",
    ),
    (
        "one number for both",
        EDGE_GATEWAY.replace("64513", "64512"),
        "spec.edges[0].asn: value '64512': must be another number than gatewayASN, 64512",
    ),
    (
        "reserved number",
        EDGE_GATEWAY.replace("64513", "23456"),
        "spec.gatewayASN: value '23456': must be 1 to 4294967294, but not 23456 or 65535 (RFC 6793, RFC 7300)",
    ),
    (
        "gateway twice",
        EDGE_GATEWAY.replace("[gw-a, gw-b]", "[gw-a, gw-b, gw-a]"),
        "spec.gateways[2]: value 'gw-a': must be a name that is not in the list already, as number 1",
    ),
    (
        "gateway's name",
        EDGE_GATEWAY.replace("gw-b", "gw_b"),
        "spec.gateways[1]: value 'gw_b': must be a node's name: DNS labels of a-z, 0-9 and '-', joined by dots, 63 "
        "characters",
    ),
    (
        "more than a slot can number",
        EDGE_GATEWAY.replace("gw-a, gw-b", ", ".join(f"gw-{n}" for n in range(256))),
        "spec.gateways: value 'a list': must be a list of up to 255 names",
    ),
]
"""EdgeGateways."""
