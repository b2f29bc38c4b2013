"""Valid manifests as common tools write them. tests/contract/kubernetes/test_api.py gives the same to kubectl."""

import json

import yaml

from tests.support.config.texts import BOTH, EDGE_GATEWAY, POOL

PLAIN = f"{EDGE_GATEWAY}---\n{POOL}"
OBJECTS = list(yaml.safe_load_all(PLAIN))
LIST = {"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": ""}, "items": OBJECTS}
SERVICE = "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {ports: [{port: 0443}]}\n"
_TYPED_LIST = {"apiVersion": OBJECTS[1]["apiVersion"], "kind": "EIPPoolList", "items": OBJECTS[1:]}
_HELM = "metadata:\n  namespace: default\n  annotations:\n  labels: {released: 2026-03-04}\n"

FORMS = {
    "list": yaml.safe_dump(LIST),
    "typed list": f"{EDGE_GATEWAY}---\n{yaml.safe_dump(_TYPED_LIST)}",
    "json with tabs": json.dumps(LIST, indent="\t"),
    "json stream": "\n".join(map(json.dumps, OBJECTS)),
    "json with an emoji": json.dumps(LIST).replace(
        '"metadata": {"n', r'"metadata": {"annotations": {"a": "\ud83d\ude00"}, "n'
    ),
    "helm": "---\n# Source: off.yaml\n\n---\n" + PLAIN.replace("metadata:\n", _HELM) + "---\n",
    "nulls and empty maps": f"{EDGE_GATEWAY}  tunnel:\n  bgp: {{}}\n---\n{POOL}  excluded:\n  hold: null\n",
    "aliases": PLAIN.replace("autoAssign: false", "autoAssign: &off false\n  hold: *off"),
    "merge": PLAIN.replace("{name: edge-1,", "{<<: {name: edge-1, asn: 1},"),
    "yes and no": PLAIN.replace("true", "yes").replace("false", "off"),
    "hex and underscores": PLAIN.replace("64512", "0xfc00").replace("64513", "64_513"),
    "windows": "\ufeff" + PLAIN.replace("\n", "\r\n"),
    "with a service": f"{SERVICE}---\n{PLAIN}",
}
"""All mean the same as PLAIN."""

ADDRESSES = {
    "192.0.2.7, 2001:DB8::7": ("192.0.2.7/32", "2001:db8::7/128"),
    "192.0.2.10-192.0.2.20": ("192.0.2.10/31", "192.0.2.12/30", "192.0.2.16/30", "192.0.2.20/32"),
    "192.0.2.8 - 192.0.2.15, 192.0.2.64/26": ("192.0.2.8/29", "192.0.2.64/26"),
    "2001:db8::10-2001:db8::20": ("2001:db8::10/124", "2001:db8::20/128"),
}


def with_addresses(entries: str) -> str:
    """An EdgeGateway and a dual-stack pool with these comma-separated `addresses`."""
    return f"{EDGE_GATEWAY}---\n" + BOTH.replace("[192.0.2.0/26, 2001:db8:2::/64]", json.dumps(entries.split(", ")))
