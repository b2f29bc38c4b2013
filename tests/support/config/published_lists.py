"""Address lists in the formats in which providers publish them."""

ONE, TWO, SIX = ALL = ["192.0.2.0/25", "198.51.100.0/24", "2001:db8::/48"]
ORIGIN = "CLOUDFRONT_ORIGIN_FACING"


def aws(key, prefix, service):
    return {key: prefix, "region": "xx-east-1", "service": service, "network_border_group": "xx-east-1"}


def azure(name, *ranges):
    return {"name": name, "id": name, "properties": {"regionId": 0, "platform": "Azure", "addressPrefixes": ranges}}


SEVERAL_SERVICES = {
    "AWS": {
        "syncToken": "1",
        "prefixes": [aws("ip_prefix", ONE, ORIGIN), aws("ip_prefix", TWO, "EC2"), aws("ip_prefix", ONE, "AMAZON")],
        "ipv6_prefixes": [aws("ipv6_prefix", SIX, ORIGIN)],
    },
    "Azure": {"cloud": "Public", "values": [azure("AzureCloud", TWO), azure("AzureFrontDoor.Backend", ONE, SIX)]},
    "GitHub": {"ssh_keys": ["ssh-ed25519 AAAA"], "hooks": [ONE, SIX], "actions": [TWO], "domains": {"web": ["a.test"]}},
    "Oracle": {
        "last_updated_timestamp": "2027-01-01T07:13:25.457838",
        "regions": [
            {"region": "xx-1", "cidrs": [{"cidr": TWO, "tags": ["OCI"]}]},
            {
                "region": "xx-2",
                "cidrs": [{"cidr": ONE, "tags": ["OSN", "OBJECT_STORAGE"]}],
                "ipv6_cidrs": [{"cidr": SIX, "tags": ["OSN", "OBJECT_STORAGE"]}],
            },
        ],
    },
}
"""The service of the manual's example has ONE and SIX."""
