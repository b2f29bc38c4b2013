"""What another pod gets from an orchestrator that the chart has started with its defaults."""

import pytest

from tests.support.daemons.box import BGPLB, PYTHON, Box

pytestmark = [pytest.mark.slow, pytest.mark.root]

ADDRESS = "10.99.0.1"
PATHS = ("/healthz", "/readyz", "/metrics", "/", "/status.json")
ASK = """import http.client, sys
for path in sys.argv[2:]:
    connection = http.client.HTTPConnection(sys.argv[1], 9177, timeout=10)
    connection.request("GET", path)
    print(connection.getresponse().status)"""


def codes(client: Box, address: str) -> list[int]:
    return [*map(int, client.run(PYTHON, "-ISc", ASK, address, *PATHS, check=False).stdout.split())]


@pytest.mark.parametrize(("private", "code"), [("true", 403), ("", 200)])
def test_a_private_orchestrator_gives_others_only_the_probes(box: Box, other: Box, private: str, code: int) -> None:
    box.wire(other, f"{ADDRESS}/24", "10.99.0.2/24")
    box.etcd()
    config = box.config("orchestrator", http={"listen": "0.0.0.0:9177", "page": True})
    box.start("env", f"BGPLB_PRIVATE_HTTP={private}", *BGPLB, "orchestrator", "--config", str(config))
    box.wait(lambda: codes(box, "127.0.0.1") == [200] * len(PATHS), "all answers on loopback, as by port-forward", 60)
    assert codes(other, ADDRESS) == [200, 200, code, code, code]


def test_in_an_ipv6_cluster_the_probes_are_answered_over_ipv6(box: Box) -> None:
    box.etcd()
    config = box.config("orchestrator", http={"listen": "0.0.0.0:9177"})
    box.start("env", "KUBERNETES_SERVICE_HOST=fd96::1", *BGPLB, "orchestrator", "--config", str(config))
    box.wait(lambda: codes(box, "::1")[:2] == codes(box, "127.0.0.1")[:2] == [200, 200], "both probes", 60)
