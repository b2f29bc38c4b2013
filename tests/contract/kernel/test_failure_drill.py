"""The kernel ends a failure drill on time, whatever happens to the process that started it."""

import errno
import sys
import time

from dataplane.host.programs import run
from dataplane.nft.silence import _DELETE_TABLE, ruleset
from tests.support.kernel.namespaces import inside, ip, need, wire

SEND_SCRIPT = "import socket, sys; s = socket.socket(); s.settimeout(0.3); print(s.connect_ex((sys.argv[1], 9)))"
"""A port that nobody listens at is refused at once by a machine that can be reached."""


async def test_failure_drill_blocks_the_tunnel_until_its_timeout(namespace: str) -> None:
    need("ip", "nft")
    wire(namespace, "tunnel0", "far0")
    other = f"{namespace}-far"
    ip("netns", "add", other)
    try:
        ip("-n", namespace, "link", "set", "far0", "netns", other)
        ip("-n", namespace, "address", "add", "192.0.2.1/24", "dev", "tunnel0")
        ip("-n", other, "address", "add", "192.0.2.2/24", "dev", "far0")
        ip("-n", other, "link", "set", "far0", "up")

        def answers(from_: str, to: str) -> bool:
            return inside(from_, sys.executable, "-c", SEND_SCRIPT, to).stdout.strip() == str(errno.ECONNREFUSED)

        assert answers(namespace, "192.0.2.2")
        await run("nft", "-f", "-", stdin=ruleset(["tunnel0"], 1500), namespace=namespace)
        began = time.monotonic()
        assert not answers(namespace, "192.0.2.2")
        assert not answers(other, "192.0.2.1")
        while not answers(namespace, "192.0.2.2"):
            assert time.monotonic() - began < 10, "it never ended"
        assert time.monotonic() - began > 1.0
        await run("nft", "-f", "-", stdin=_DELETE_TABLE, namespace=namespace)
        assert "bgplb" not in inside(namespace, "nft", "list", "ruleset").stdout
    finally:
        ip("netns", "del", other)
