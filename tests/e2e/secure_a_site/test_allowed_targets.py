"""`join --allow-target` on systemd hosts: the limit holds against the server, and outlasts renewal and a later join."""

import pytest

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN
from tests.support.sites.joining_hosts import ADDRESSES, NAME, PUBLIC, Host, hosts, join_line

__all__ = ["hosts"]
pytestmark = [pytest.mark.chaos, pytest.mark.timeout(300)]
CONFIG = "/etc/bgplb/node-agent.yaml"


def test_a_gateway_serves_only_its_allowed_targets(hosts: dict[str, Host]) -> None:
    server, gateway, lan = hosts.values()
    service = ADDRESSES[lan.name]
    for port in (8080, 8081):
        lan.type(f"systemd-run python3 -m http.server --directory /var/scratch {port}")

    def serves(port: int) -> bool:
        script = f"import socket; socket.create_connection(({ADDRESSES['server']!r}, {port}), 1)"
        return lan.ask("python3", "-c", script).returncode == 0

    join = join_line(server.bgplb(f"init --address {PUBLIC}"))
    assert "--allow-target 'nas': must be" in gateway.bgplb(f"{join} --allow-target nas", ExitCode.BAD_INPUT)
    gateway.bgplb(f"{join} --allow-target {service}:8080/tcp")
    gateway.bgplb("renew --force")
    gateway.bgplb(f"join {NAME}")
    assert f"{service}:8080/tcp" in gateway.read(CONFIG)

    server.bgplb(f"expose 80/tcp --to {service}:8080 {HIDDEN}")
    refused = server.ask("bgplb", "expose", "81/tcp", "--to", f"{service}:8081", HIDDEN)
    assert refused.returncode != 0
    assert "not among the gateway's allowed targets" in refused.stdout + refused.stderr
    assert "not among the gateway's allowed targets" in server.ask("bgplb", "status").stdout
    assert (serves(80), serves(81)) == (True, False)

    gateway.bgplb(f"join {NAME} --allow-target {service}:8080-8081")
    server.wait(lambda: serves(81), "the newly allowed port", 60)
    gateway.type(f"echo '# mine' >> {CONFIG}")
    assert "has no effect" in gateway.bgplb(f"join {NAME} --allow-target gateway", ExitCode.REFUSED)
