"""A Kubernetes node's enrolment pod on virtual time, and what the agent beside it reports."""

import asyncio
import base64
import json
from contextlib import suppress
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest
from cryptography import x509

from orchestrator.config.cli import CliConfig
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.daemons import enrolment
from orchestrator.kube.api.client import ApiError
from orchestrator.kube.enrolment.applicant import Enrolment
from orchestrator.pki.authority import Authority
from orchestrator.pki.folder import Folder
from orchestrator.pki.keys import expiry_of, new_key, node_csr
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.process.renewal_state import FILE
from tests.support.cli.aging_site import DAY, START, about_certificates, accepts


class Node:
    """Also the pod's clock, on which each sleep takes half an hour, and an API server with an enroller."""

    def __init__(self, folder):
        self.folder, self.time_s, self.until_s = folder, 0, 0
        self.ca, self.user, self.previous = Authority("ca", START, 3650, backdate=True), "bgplb-node-gw-a_0123abcd", ""
        self.server_offset, self.fault = timedelta(), None

    def in_group(self, name):
        return name

    async def call(self, _method, _path, body=None):
        self.request = body or self.request
        if isinstance(self.fault, ApiError):
            raise self.fault
        return json.dumps(self.request | {"status": self._signed() if self.fault is None else self.fault})

    def _signed(self):
        csr = x509.load_pem_x509_csr(base64.b64decode(self.request["spec"]["request"]))
        signer = Authority("ca", self.wall() + self.server_offset, 90, (self.ca.pem.encode(), self.ca.key.encode()))
        chain = signer.certify(self.user, csr.public_key(), self.previous) + self.ca.pem
        return {"certificate": base64.b64encode(chain.encode()).decode()}

    def now(self):
        return self.time_s

    def wall(self):
        return START + timedelta(seconds=self.time_s)

    async def sleep(self, _seconds):
        self.time_s += 1800
        if self.time_s >= self.until_s:
            raise TimeoutError

    def run_pod(self, days=0, at_start=False):
        self.until_s = self.time_s + days * 86_400
        with suppress(TimeoutError):
            asyncio.run(Enrolment(self, self, "gw-a", self.folder, self.wall).run(at_start))

    def read(self, stem="etcd"):
        return (self.folder / f"{stem}.pem").read_text()

    def warnings(self):
        files = {"ca": "ca.pem", "cert": "etcd.pem", "key": "etcd.key"}
        etcd = {"endpoints": ["https://192.0.2.1:2379"], **{key: str(self.folder / x) for key, x in files.items()}}
        config = EdgeAgentConfig.model_validate({"name": "gw-a", "etcd": etcd})
        monitor = HostMonitor(config, lambda: int(self.wall().timestamp() * 1000), forwards=False, uptime_s=lambda: 1e6)
        return about_certificates(monitor.warnings)


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _: None)
    (made := Node(tmp_path)).run_pod()
    return made


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        (ApiError(403, "forbidden"), "403 forbidden"),
        ({}, "the enroller does not run"),
        ({"conditions": [{"type": "Denied", "message": "wrong account"}]}, "wrong account"),
        ({"conditions": [{"type": "Delayed", "message": "port closed"}]}, "port closed"),
        ({"certificate": "dGV4dA=="}, "not a certificate"),
    ],
)
def test_a_failing_renewal_is_urgent_within_two_days_and_names_its_cause(node, fault, cause):
    node.fault = fault
    node.run_pod(1.4)
    assert node.warnings() == []
    node.run_pod(0.2)  # a restarted pod goes on trying
    (warning,) = node.warnings()
    assert warning.urgent and cause in warning.detail and "enrolment pod" in warning.fix
    node.fault = None
    node.run_pod()
    assert node.warnings() == [] and not (node.folder / FILE).exists()


def test_a_failure_ends_when_the_pod_of_an_earlier_release_renews(node):
    node.fault = {}
    node.run_pod(2)
    record, node.fault = (node.folder / FILE).read_bytes(), None
    node.run_pod()
    (node.folder / FILE).write_bytes(record)
    assert node.warnings() == []


def test_a_node_keeps_its_certificate_if_the_servers_clock_is_behind(node):
    before, node.server_offset = node.read(), -200 * DAY
    node.run_pod(at_start=True)
    assert node.read() == before


@pytest.mark.parametrize("change", ["start", "user", "ca", "key"])
def test_a_certificate_that_ends_later_is_replaced_if_it_would_not_work(node, change):
    node.server_offset, node.previous = 200 * DAY, None if change == "start" else ""
    node.run_pod(at_start=True)
    node.server_offset, node.previous = timedelta(), ""
    if change == "user":
        node.user += "e"
    elif change == "ca":
        node.ca = Authority("ca", START, 3650)
    elif change == "key":
        (node.folder / "etcd.key").unlink()
    node.run_pod(at_start=True)
    assert accepts(node.read("ca"), node.read(), node.wall()) and expiry_of(node.read()) < START + 91 * DAY


@pytest.mark.parametrize(("days", "direction"), [(-10, "ahead of"), (-100, "ahead of"), (10, "behind")])
def test_a_node_notes_a_clock_difference_and_does_not_blame_its_certificate(node, days, direction):
    (node.folder / "etcd.pem").unlink()
    node.server_offset = days * DAY
    node.run_pod()
    (warning,) = node.warnings()
    assert (warning.kind, warning.urgent) == ("clock", False)
    assert direction in warning.detail and "bgplb renew" not in warning.fix
    node.server_offset = timedelta()
    node.run_pod(1.1)
    assert node.warnings() == []


@pytest.mark.parametrize(("days", "is_own_login"), [(1, True), (900, True), (3700, True), (900, False)])
async def test_an_enroller_with_the_cas_key_outlives_its_secret(tmp_path, monkeypatch, days, is_own_login):
    now, pki, chains = START + days * DAY, Folder(tmp_path), []
    pki.create_ca(START, 3650)
    pki.issue(pki.authority(START, 825) if is_own_login else Authority("bgplb-ca", START, 825), "root")
    files = {"ca": "ca.pem", "cert": "root.pem", "key": "root.key"}
    etcd = {"endpoints": ["https://192.0.2.1:2379"], **{key: str(tmp_path / x) for key, x in files.items()}}

    async def answer_one(enroller):
        chains.append(await enroller._issue("gw-a", x509.load_pem_x509_csr(node_csr("gw-a", new_key()))))

    monkeypatch.setattr(enrolment, "utc_now", lambda: now)
    monkeypatch.setattr(enrolment, "Api", lambda *_: AsyncMock(in_group=str))
    monkeypatch.setattr(enrolment, "serve", lambda _api, task: task)
    monkeypatch.setattr(enrolment.Enroller, "run", answer_one)
    monkeypatch.setattr(enrolment.EtcdAuth, "connect", connect := AsyncMock())
    await enrolment.enroller(CliConfig.model_validate({"etcd": etcd}), tmp_path / "ca.key", "nodes", None)
    tls, (own, end, ca) = connect.call_args.args[2], chains[0].decode().partition("-----END CERTIFICATE-----\n")
    assert accepts(ca, own + end, now)
    if is_own_login:
        assert accepts(tls.ca.decode(), tls.cert.decode(), now)
    assert (tls.cert == (tmp_path / "root.pem").read_bytes()) == (days == 1 or not is_own_login)


def test_a_node_of_an_enroller_with_the_cas_key_is_not_told_to_renew_by_hand(node):
    node.user, node.previous = "bgplb-node-gw-a", None
    node.run_pod(at_start=True)
    node.time_s += 80 * 86_400
    assert ["enrolment pod" in each.fix for each in node.warnings()] == [True, True]
