"""The shipped chart, image and server package on real nodes. The tests share one cluster and run in order."""

import base64
import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from bgplb_lab import addresses, cluster, configs, demo, kubectl, observe, verify
from bgplb_lab.faults import catalog as faults
from bgplb_lab.pods import chart, events
from bgplb_lab.topology import ProxyMode, Role

from tests.support import speed
from tests.support.internals import NO_KUBE_PROXY, table_removal
from tests.support.lab.rented_server import FOOTPRINT, SITE, RentedServerLab
from tests.support.pinned import pinned

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab]

CERTIFICATE = "import ssl, sys; print(ssl.get_server_certificate((sys.argv[1], 2379), timeout=20))"


@pytest.fixture(scope="module", params=[ProxyMode.IPTABLES, pytest.param(ProxyMode.NFTABLES, marks=pytest.mark.chaos)])
def lab(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RentedServerLab]:
    with RentedServerLab.running("pods", tmp_path_factory.mktemp("pods"), request.param) as lab:
        yield lab


def wait_without_kube_proxy(lab: RentedServerLab) -> None:
    """Wait until status blames kube-proxy, and the pool has no standby."""
    lab.server.wait(
        lambda: NO_KUBE_PROXY in lab.server.ask("bgplb", "status").stdout, "its status", events.SETTLE_TIMEOUT_S
    )
    lab.server.wait(lambda: observe.pool(lab)["standby"] is None, "the loss of the standby")
    assert lab.server.ask("bgplb", "status").stdout.startswith("DEGRADED")


@contextmanager
def gateways_with(lab: RentedServerLab, nft: str) -> Iterator[None]:
    """Give kube-proxy on the gateways a pinned nft, which also writes a set as fail2ban does. bgplb keeps its own."""

    def restart_proxy(node: str) -> None:
        if lab.topology.proxy_mode is ProxyMode.NFTABLES:
            lab.command(node, {"cmd": "kill", "name": cluster.PROXY, "hold": True})
            lab.run_on(node, newer, table_removal("ip kube-proxy") + table_removal("ip6 kube-proxy"))
            lab.command(node, {"cmd": "start", "name": cluster.PROXY})

    newer = f"{pinned('nft13')}/nft"
    for node in lab.topology.gateways:
        lab.run_on(node, "mount", "--bind", pinned(nft), "/usr/local/sbin")  # the node has its own mount namespace
        restart_proxy(node)
        lab.run_on(node, "nft", "add table inet other; add set inet other banned { type ipv4_addr; }")
    try:
        yield
    finally:
        for node in lab.topology.gateways:
            lab.run_on(node, newer, table_removal("inet other"))
            lab.run_on(node, "umount", "--lazy", "/usr/local/sbin")
            restart_proxy(node)
    lab.wait_ok()


@pytest.mark.smoke
def test_chart_install_gives_a_healthy_site_without_root_keys_or_privileged_pods(lab: RentedServerLab) -> None:
    lab.wait_ok()
    secrets = kubectl.kubectl(lab, "get", "secrets", "--all-namespaces", "--output=json")
    held = {base64.b64decode(value) for each in json.loads(secrets)["items"] for value in each.get("data", {}).values()}
    for key in ("ca.key", "root.key"):
        assert not any(lab.server.read(f"/etc/bgplb/site/pki/{key}").encode() in value for value in held)
    pods = kubectl.get(lab, "pods", f"--namespace={chart.NODE_NAMESPACE}")["items"]
    assert {pod["spec"]["nodeName"] for pod in pods} == set(lab.topology.gateways)
    assert '"privileged": true' not in json.dumps(pods)
    assert "deny (incoming)" in lab.server.run("ufw", "status", "verbose")


@pytest.mark.smoke
def test_datapath_verification_passes_with_gateway_pods(lab: RentedServerLab) -> None:
    if events.wait_settled(lab)[0] != demo.OWNER:
        lab.server.run("bgplb", "pool", "move", lab.topology.pool, "--to", demo.OWNER, "--reason", "a test")
        observe.wait_settled(lab, events.SETTLE_TIMEOUT_S, demo.OWNER)
    assert [row for row in verify.run_traffic_tests(lab) if not row.ok] == []


def test_gateway_pods_count_the_traffic_that_kube_proxy_delivers(lab: RentedServerLab) -> None:
    def counted() -> bool:
        gateways = json.loads(lab.server.ask("bgplb", "status", "-o", "json").stdout)["gateways"]
        flows = [each["traffic"] for each in gateways if each["traffic"]]
        return any(flow["inbound"]["packets"] and flow["outbound"]["bytes"] for flow in flows)

    kubectl.wait_reachable(lab, *addresses.SERVICES)
    lab.server.wait(counted, "a gateway's traffic report", events.SETTLE_TIMEOUT_S)


def test_a_pool_leaves_an_owner_that_cannot_reach_pods(lab: RentedServerLab) -> None:
    cost = events.cut_overlay(lab)
    print(cost)
    assert 0 < cost.lost < cost.probes


def test_the_cluster_gets_certificates_from_a_server_that_has_renewed_its_own(lab: RentedServerLab) -> None:
    """The next test has an orchestrator and both agents log in to etcd again."""

    def presented() -> str:
        return lab.run_on("worker-1", lab.programs.python, "-ISc", CERTIFICATE, SITE.address)

    login = lab.path_in("gw-a", "/var/lib/bgplb/pki/etcd.pem")
    before, old_login = presented(), login.read_text()
    lab.server.run("bgplb", "renew", "--force")
    assert presented() != before
    kubectl.kubectl(lab, "rollout", "restart", f"--namespace={chart.NODE_NAMESPACE}", "daemonset/enrolment")
    chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, "daemonset/enrolment")
    lab.server.wait(lambda: login.read_text() != old_login, "a node's new certificate", events.SETTLE_TIMEOUT_S)


def test_replacing_the_gateway_pods_moves_no_pool_and_keeps_every_connection(lab: RentedServerLab) -> None:
    """The pool has no session address yet. Only the packets during wireguard-go's new handshake are lost."""
    for event in (events.upgrade_gateways, events.delete_owners_pod):
        lab.wait_ok()
        before = observe.pool(lab)
        print(event.__name__, cost := event(lab))
        assert (cost.broken, observe.pool(lab)["epoch"]) == (0, before["epoch"]), cost
        assert cost.outage_ms < events.MAX_UPDATE_OUTAGE_MS


def test_draining_a_gateway_node_loses_no_packet_or_connection(lab: RentedServerLab) -> None:
    events.enable_session_addresses(lab)
    lab.wait_ok()
    cost = events.drain_owner(lab)
    assert (cost.lost, cost.broken) == (0, 0), cost


@pytest.mark.chaos
def test_a_cordoned_node_does_not_hold_up_a_rolling_update(lab: RentedServerLab) -> None:
    events.enable_session_addresses(lab)
    lab.wait_ok()
    cost = events.restart_gateways(lab, cordoned=True)
    assert (cost.broken, cost.outage_ms < events.MAX_UPDATE_OUTAGE_MS) == (0, True), cost


def test_kubernetes_service_is_reachable_on_a_shared_port_of_the_edge_servers_address(lab: RentedServerLab) -> None:
    ports = [{"protocol": "UDP", "port": addresses.UDP_PORT}]
    spec = {"gatewayRef": "default", "addresses": ["10.80.0.0/24"], "sharedPorts": ports}
    spec["serviceAllocation"] = {"namespaces": [cluster.NAMESPACE]}
    service = cluster.service(1, ())
    service["metadata"]["annotations"] = {"networking.example.net/eip-pool": "shared"}
    service["spec"] |= {"ipFamilyPolicy": "SingleStack", "ports": ports}
    kubectl.apply(lab, cluster.serialise([{**configs.POOL, "metadata": {"name": "shared"}, "spec": spec}, service]))
    name = (f"--namespace={cluster.NAMESPACE}", f"service/{service['metadata']['name']}")
    kubectl.kubectl(lab, "wait", "--for=condition=networking.example.net/Served", "--timeout=50s", *name)
    public = kubectl.get(lab, *name)["metadata"]["annotations"]["networking.example.net/public-address"]
    assert public == SITE.address
    assert kubectl.wait_reachable(lab, public)
    lab.wait_ok()
    kubectl.kubectl(lab, "delete", *name)


@pytest.mark.chaos
@pytest.mark.timed
def test_a_node_that_lost_power_returns_as_a_standby_once_it_has_kube_proxy(lab: RentedServerLab) -> None:
    owner, standby = events.wait_settled(lab)

    def power_cut() -> None:
        faults.inject(lab, "power-cut", owner)
        kubectl.wait_reachable(lab, *addresses.SERVICES)

    print(cost := events.measure(lab, power_cut))
    assert cost.outage_ms > 0
    speed.target("outage in ms", cost.outage_ms, verify.RECOVERY_MS)
    with_kubeconfig = lab.programs.bgplb, "history", "--since=5m"  # the dead node's orchestrator still counts as ready
    assert f"{owner} -> {standby}" in lab.run_on(kubectl.CONTROL_PLANE, *with_kubeconfig, environment=lab.environment)
    machine = lab.machines[owner]
    proxy, node = machine.services
    lab.machines[owner] = replace(machine, services=(node,))
    faults.heal(lab, "power-cut", owner)
    wait_without_kube_proxy(lab)
    lab.start(owner, proxy)
    observe.wait_settled(lab, events.SETTLE_TIMEOUT_S, standby)
    lab.wait_ok()


@pytest.mark.chaos
def test_a_node_whose_kube_proxy_can_no_longer_write_rules_is_no_standby(lab: RentedServerLab) -> None:
    """kube-proxy admits that after two sync periods, which are shortened here."""
    _, node = events.wait_settled(lab)
    config = lab.path_in(node, f"{cluster.FOLDER}/proxy.yaml")
    with config.open("a") as file:
        file.write(f"{lab.topology.proxy_mode.value}: {{syncPeriod: 5s}}\n")
    log = lab.log_folder(node) / "kube-proxy.log"
    syncs = log.read_text().count("Caches are synced")
    lab.command(node, {"cmd": "kill", "name": cluster.PROXY, "hold": False})
    lab.server.wait(
        lambda: log.read_text().count("Caches are synced") >= syncs + 3, "its restart", events.SETTLE_TIMEOUT_S
    )
    lab.wait_ok()
    program = "/usr/sbin/nft" if lab.topology.proxy_mode is ProxyMode.NFTABLES else "/usr/sbin/iptables-restore"
    lab.run_on(node, "mount", "--bind", "/bin/false", program)  # the node has its own mount namespace
    name = (f"--namespace={cluster.NAMESPACE}", "service/change")
    try:
        kubectl.kubectl(lab, "expose", name[0], f"deployment/{chart.ECHO}", "--name=change", "--port=80")
        wait_without_kube_proxy(lab)
    finally:
        lab.run_on(node, "umount", program)
    kubectl.kubectl(lab, "delete", *name)
    lab.wait_ok()


@pytest.mark.chaos
@pytest.mark.parametrize("nft", ["nft12", "nft13"])
def test_the_image_and_kube_proxy_work_on_nodes_with_either_nft(lab: RentedServerLab, nft: str) -> None:
    def programmed() -> bool:
        listings = [lab.run_on(node, "nft", "list", "ruleset") for node in lab.topology.gateways]
        return all(address in each and "table inet bgplb {" in each and "bgplb_traffic" in each for each in listings)

    name = (f"--namespace={cluster.NAMESPACE}", f"service/{nft}")
    with gateways_with(lab, nft):
        for node in lab.topology.gateways:
            lab.run_on(node, "nft", table_removal("inet bgplb") + table_removal("inet bgplb_traffic"))
        kubectl.kubectl(lab, "expose", name[0], f"deployment/{chart.ECHO}", f"--name={nft}", "--port=80")
        address = kubectl.get(lab, *name)["spec"]["clusterIP"]
        lab.server.wait(programmed, "bgplb's tables and the new Service's rules", events.SETTLE_TIMEOUT_S)
        lab.wait_ok()
        assert kubectl.wait_reachable(lab, *addresses.SERVICES)
        kubectl.kubectl(lab, "delete", *name)


def test_a_pool_follows_the_pod_of_a_local_service(lab: RentedServerLab) -> None:
    events.use_local_policy(lab)
    print(events.replace_local_pod(lab))
    assert events.sources(lab) == [addresses.CLIENT, "2001:db8:51::10"]


def test_a_compute_pod_enrols_and_follows_its_tenants_without_a_restart(lab: RentedServerLab) -> None:
    """This kernel may lack VRFs, so no tenant sends anything; tests/e2e/send_egress/compute_pod.py covers that."""
    hooks = Path("/proc/sys/net/netfilter/nf_hooks_lwtunnel")
    if not hooks.exists() or hooks.read_text() != "1\n":
        pytest.skip(f"needs {hooks.name}=1, which the agent would turn on for this whole machine until it reboots")
    node, ours = "worker-1", f"--namespace={chart.NODE_NAMESPACE}"
    fabric = {"interface": "lan0", "router": "fd10::1", "segments": "2001:db8:5000::/36"}

    def upgrade(*tenants: dict[str, object]) -> None:
        own = {"egress": {"locator": "2001:db8:50c1::/48", "tenants": tenants}}
        values = json.dumps({"compute": {"enabled": True, "config": {"egress": fabric}, "perNode": {node: own}}})
        chart.helm(lab, "upgrade", "bgplb", str(chart.CHART), "--reuse-values", "--values=-", given=values)

    def containers() -> set[str]:
        pods = kubectl.get(lab, "pods", ours)["items"]
        return {each["containerID"] for pod in pods for each in pod["status"]["containerStatuses"]}

    gateways = containers()
    upgrade()
    kubectl.kubectl(lab, "label", "node", node, "networking.example.net/compute=true")
    chart.wait_for_rollout(lab, chart.NODE_NAMESPACE, "daemonset/compute")
    lab.server.wait(lambda: node in lab.server.ask("bgplb", "status", "-o", "json").stdout, "its registration", 60)
    running = containers()
    assert gateways < running
    assert {peer["spec"]["nodeName"] for peer in kubectl.get(lab, "tunnelpeers")["items"]} == set(lab.topology.gateways)

    upgrade({"vpc": "0jU3kLm9Zx", "name": "lan", "interface": "tenant1", "vrf": "vrf1", "table": 1001})
    selector = "--selector=app.kubernetes.io/name=bgplb-compute"
    kubectl.kubectl(lab, "annotate", "pods", ours, selector, "test=now")  # the kubelet then need not wait for its timer
    isolated = "unreachable default table 1001 proto 77"
    lab.server.wait(lambda: isolated in lab.run_on(node, "ip", "route", "show", "table", "all"), "the new tenant", 150)
    assert containers() == running


def test_uninstalling_leaves_nothing_on_the_nodes(lab: RentedServerLab) -> None:
    assert events.uninstall(lab) == []


@pytest.mark.chaos
def test_chart_reinstalled_with_agents_on_the_hosts_serves_and_drains_without_loss(lab: RentedServerLab) -> None:
    if chart.helm(lab, "list", "--short"):
        assert events.uninstall(lab) == []
    chart.run_echo(lab, lab.topology.with_role(Role.WORKER)[0])  # on a gateway, the drain would evict the only backend
    lab.helm_install("--set=gateways.inPods=false")
    with gateways_with(lab, "nft13"):
        for node in lab.topology.gateways:
            lab.start_host_agent(node)
        chart.wait_for_rollout(lab, chart.NAMESPACE, chart.ORCHESTRATORS)
        kubectl.apply_services(lab)
        lab.wait_ok()
        assert kubectl.wait_reachable(lab, *addresses.SERVICES)
    assert (
        kubectl.kubectl(lab, "get", "daemonsets", "--all-namespaces", "--output=name") == "daemonset.apps/enrolment\n"
    )
    assert events.drain_owner(lab).lost == 0


def test_reset_leaves_nothing_on_the_server(lab: RentedServerLab) -> None:
    def added() -> set[str]:
        return set(lab.server.type(FOOTPRINT).splitlines()) - set(lab.before_init.splitlines())

    assert "/etc/bgplb/site/pki/ca.key" in added()
    lab.server.run("bgplb", "reset", "--yes")
    assert added() == set()
