"""A pool's list of gateways, as people write it."""

import json

import yaml

FLOW = """# für zu Hause
apiVersion: networking.example.net/v1alpha1
kind: EdgeGateway
metadata: {name: default}
spec:
  edges: [{name: server, endpoint: 203.0.113.10, asn: 64512}]
  gatewayASN: 64513
  gateways: [gw-a]  # attic
"""
FORMS = {
    "flow.yaml": FLOW,
    "block.yaml": FLOW.replace(" [gw-a]", "\n    - gw-a") + "  # no spare\n  standbys: 0\n",
    "indentless.yaml": FLOW.replace(" [gw-a]", "\n  - gw-a"),
    "crlf.yaml": FLOW.replace(" [gw-a]", "\n  - gw-a").replace("\n", "\r\n"),
    "list.yaml": yaml.safe_dump({"apiVersion": "v1", "kind": "List", "items": [yaml.safe_load(FLOW)]}),
    "group.json": json.dumps(yaml.safe_load(FLOW)),
}
