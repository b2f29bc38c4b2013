"""The manual's installation from a release's files on real nodes behind NAT, then its Prometheus. Run in order.

The lab reaches no registry. So MetalLB's controller is the lab's process instead of step 3, and busybox stands in for
nginx. Prometheus runs on the worker, and waits at most FOR_S before an alert fires.
"""

import json
import re
import time
from pathlib import Path

import pytest
import yaml
from bgplb_lab import control, kubectl
from bgplb_lab.conditions import Conditions
from bgplb_lab.demo import EDGE
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.pods import chart, events, images, nodes
from bgplb_lab.topology import ProxyMode

from tests.support.internals import RELEASE
from tests.support.lab.prometheus import Prometheus
from tests.support.lab.rented_server import SITE, RentedServerLab
from tests.support.repository.pages import install_steps, read_page
from tests.support.sites.built import in_release_script
from tests.support.waiting import throughout

pytestmark = [pytest.mark.alone, pytest.mark.root, pytest.mark.lab, pytest.mark.chaos, pytest.mark.timeout(400)]

IMAGE = "registry.example.net/bgplb"
"""Not the name under which the lab's nodes have the image from their boot."""
ON_SERVER, LOAD_IMAGE, _, INSTALL, LABEL, PUBLISH = map("\n".join, install_steps())
MONITORING = read_page("docs/guides/monitoring.md").section("In a cluster without the Operator")
WORKER, FOR_S, ALERT_S = "worker-1", 10, 60
FETCH = "import sys, urllib.request as u; print(u.urlopen(sys.argv[1], timeout=3).read().decode())"


def build_release(folder: Path) -> Path:
    """All that this machine installs from; tests/e2e/build_a_release/test_release.py has the rest."""
    out = folder / "release"
    in_release_script(f"add_installables(Path('{out}'), Path('{folder}/scratch'), '{IMAGE}', ['amd64'], ['deb'], '')")
    return out


class ReleaseLab(RentedServerLab):
    def __init__(self, lab_id, folder):
        self.release = build_release(folder)
        super().__init__(lab_id, folder, ProxyMode.IPTABLES, Conditions(rtt_ms=40, shared_nat=True))

    def server_packages(self):
        return self.release / "amd64/server"

    def type(self, script, host=kubectl.CONTROL_PLANE, given=""):
        argv = ("sh", "-ec", f"cd {self.release}\n{script}")
        return self.run_on(host, *argv, stdin=given, timeout_s=200, environment=self.environment)

    def install_chart(self):
        self.prepare_server(self.server)
        printed = self.server.type(ON_SERVER)
        for node in self.topology.kubelets:
            self.type(f"kubectl wait --for=create --timeout=120s node/{node}")
            self.type(LOAD_IMAGE.replace("VERSION", RELEASE), node)
        command, token = re.search(r"(helm install .*) --set token=(\S+)", printed).groups()
        install = INSTALL.replace("SERVER", re.search(r"server=(\S+)", command)[1])
        assert self.type(f"echo {install}") == f"{command} --set-file token=/dev/stdin\n"
        self.type("kubectl create namespace monitoring")
        self.type(f"{install} {MONITORING.blocks('text')[0]}", given=f"{token}\n")
        self.type(LABEL)
        chart.start_workloads(self)


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with ReleaseLab.running("podrel", tmp_path_factory.mktemp("pods")) as lab:
        yield lab


def discovered(lab, namespace):
    """The targets of Prometheus' discovery of pods, which Debian's build lacks."""
    for pod in kubectl.get(lab, "pods", f"--namespace={namespace}")["items"]:
        notes = pod["metadata"].get("annotations", {})
        labels = {f"__meta_kubernetes_pod_annotation_{re.sub(r'\W', '_', key)}": x for key, x in notes.items()}
        labels["__meta_kubernetes_pod_name"] = pod["metadata"]["name"]
        ports = [port["containerPort"] for each in pod["spec"]["containers"] for port in each.get("ports", ())]
        address = pod["status"]["podIP"]
        yield {"targets": [f"{address}:{port}" for port in ports] or [address], "labels": labels}


@pytest.fixture(scope="module")
def prometheus(lab, tmp_path_factory):
    folder = tmp_path_factory.mktemp("prometheus")
    rules = yaml.safe_load(kubectl.get(lab, "--namespace=monitoring", "configmap/bgplb-alerts")["data"]["alerts.yaml"])
    for rule in rules["groups"][0]["rules"]:
        if rule.get("for", "2s") not in ("2s", "5s"):
            rule["for"] = f"{FOR_S}s"
    (folder / "alerts.yaml").write_text(yaml.safe_dump(rules))
    jobs = yaml.safe_load(MONITORING.blocks("yaml")[0].replace("/etc/bgplb", str(folder)))
    (job,) = jobs["scrape_configs"]
    (discovery,) = job.pop("kubernetes_sd_configs")
    (folder / "pods.json").write_text(json.dumps(list(discovered(lab, *discovery["namespaces"]["names"]))))
    job["file_sd_configs"] = [{"files": [str(folder / "pods.json")]}]
    lab.wait_ok()
    prometheus = Prometheus(lab, WORKER, folder, jobs)
    prometheus.wait("count(bgplb_edges_heard) == 3", ALERT_S)
    return prometheus


def fired(prometheus, since_s, labels=""):
    """The names of the alerts that have fired since then."""
    alerts = f'ALERTS{{alertstate="firing",{labels}}}[{round(time.monotonic() - since_s)}s]'
    return set(prometheus.found(f"count by (alertname) (max_over_time({alerts}))") or ())


def wait_for_alert(prometheus, name, labels=""):
    """Wait until it fires, and then as long as any other would need."""
    prometheus.wait(f'ALERTS{{alertstate="firing",alertname="{name}",{labels}}}', ALERT_S)
    for _ in throughout(FOR_S, 2):
        assert name in fired(prometheus, time.monotonic() - 1)


def test_the_last_step_gives_the_first_answer(lab, tmp_path):
    busybox = next((lab.programs_folder / nodes.RUNTIME).resolve().glob("**/bin/busybox"))
    archive = images.busybox_image(busybox, "nginx:stable", "httpd", "-f", files={"index.html": b"hello"})
    (tmp_path / "nginx.tar").write_bytes(archive)
    for node in lab.topology.kubelets:
        lab.type(f"ctr --namespace k8s.io images import {tmp_path}/nginx.tar", node)
    lab.type(PUBLISH)

    def answer():
        try:
            return lab.run_on("client", lab.programs.python, "-c", FETCH, f"http://{SITE.address}/")
        except LabError as error:
            return print(error)

    assert control.wait_for("the first answer", answer, 20, 1) == "hello\n"
    pods = kubectl.get(lab, "pods", "--all-namespaces", "--selector=app.kubernetes.io/part-of=bgplb")["items"]
    assert {each["image"] for pod in pods for each in pod["spec"]["containers"]} == {f"{IMAGE}:{RELEASE}"}


def test_the_operators_value_without_the_operator_names_the_right_one(lab):
    with pytest.raises(LabError, match="no Prometheus Operator; set prometheusNamespace"):
        lab.type("helm upgrade bgplb chart/bgplb-*.tgz -n bgplb-system --reuse-values --set podMonitor.enabled=true")


def test_a_healthy_cluster_raises_no_alert(prometheus):
    start_s = time.monotonic()
    for _ in throughout(2 * FOR_S, 2):
        assert prometheus.found("count(up == 1)") == {"": 3}
    assert fired(prometheus, start_s) == set()
    assert prometheus.found("ALERTS") is None, "nor is one pending"


def test_a_service_without_pods_is_named_and_pages_if_its_pool_is_lost(lab, prometheus):
    start_s = time.monotonic()
    lab.type("kubectl scale deployment hello --replicas=0")
    wait_for_alert(prometheus, "BgplbServiceDown", 'service="default/hello",pool="shared"')
    assert fired(prometheus, start_s) == {"BgplbServiceDown"}
    lab.type("""kubectl patch service hello --patch '{"spec": {"externalTrafficPolicy": "Local"}}'""")
    wait_for_alert(prometheus, "BgplbPoolUnserved", 'pool="shared",type="NoLocalEndpoints"')
    assert set(prometheus.found("count by (alertname) (ALERTS)")) == {"BgplbPoolUnserved"}
    lab.type("kubectl delete service,deployment hello")
    prometheus.wait("absent(ALERTS)", ALERT_S)


def test_a_dead_gateway_is_named_without_a_page_and_its_event_gives_cause_and_outage(lab, prometheus):
    owner, standby = events.wait_settled(lab)
    start_s = time.monotonic()
    faults.inject(lab, "power-cut", owner)
    wait_for_alert(prometheus, "BgplbGatewayDown", f'gateway="{owner}"')
    orchestrator_on_it = {"BgplbDaemonSilent"}
    assert fired(prometheus, start_s) - orchestrator_on_it == {"BgplbGatewayDown", "BgplbNoStandby"}
    notes = lab.type(f"kubectl describe eip {lab.topology.pool}").partition("Events:")[2]
    print(notes)
    assert re.search(rf"Moved .* from {owner} to {standby}.*: .*(probe|session|silent)", notes)
    assert re.search(rf"from {owner} to {standby}, outage about \d", notes)


def test_a_dead_server_pages_once_although_etcd_dies_with_it(lab, prometheus):
    start_s = time.monotonic()
    lab.cut_server(EDGE)
    wait_for_alert(prometheus, "BgplbNoEdge")
    print(fired(prometheus, start_s))
    assert fired(prometheus, start_s, 'severity="page"') == {"BgplbNoEdge"}
