"""A real Kubernetes control plane: etcd, an API server with RBAC and TLS, and optional controllers.

There is no kubelet: a pod runs once the test says so in its status.
"""

import copy
import functools
import http.client
import json
import os
import shutil
import signal
import ssl
import subprocess
import time
from base64 import b64decode
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import trustme
import yaml
from bgplb_lab import metallb
from bgplb_lab.kubectl import METALLB_KINDS

from orchestrator.kube.metallb.classes import RECOMMENDED_CLASS
from tests.support.etcd.cluster import EtcdCluster, free_ports, need_etcd
from tests.support.freezing import freeze
from tests.support.kubernetes.pod_network import LOOPBACK, PodNetwork
from tests.support.pinned import pinned, unavailable
from tests.support.repository.sources import REPOSITORY

START_LIMIT_S = 240.0
"""Five seconds on an idle machine; more than a minute on one that does much else."""
CRDS = REPOSITORY / "deploy" / "kubernetes" / "chart" / "crds"
MANAGER = "system:kube-controller-manager"
NAMES = ("localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc", "10.96.0.1")


@functools.cache
def _metallb_chart() -> list[dict[str, Any]]:
    return metallb.render(Path(pinned("helm")), Path(pinned("metallb-chart")))


def metallb_objects(*kinds: str) -> list[dict[str, Any]]:
    """The objects of MetalLB's chart with the manual's values, in the order of `kinds`."""
    return [copy.deepcopy(each) for kind in kinds for each in _metallb_chart() if each["kind"] == kind]


class Refused(Exception):
    """The API server or kubectl rejected a request. The message is its output."""


class ControlPlane:
    """One API server on its own etcd. `url` and `ca` are what a client needs, `kubeconfig` has both.

    With `inside`, a command that enters another machine's namespace, all of it runs there, and `host` is its address.
    """

    def __init__(self, inside: Sequence[str] = (), host: str = "127.0.0.1") -> None:
        self._inside, self._host = tuple(inside), host
        self._kubectl = pinned("kubectl")
        pinned("kube-apiserver")
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        need_etcd()
        etcd = (*inside, "etcd")
        self._etcd = EtcdCluster(1, ("--unsafe-no-fsync", "--quota-backend-bytes=4294967296"), command=etcd)
        self.folder = self._etcd.folder
        port, self._controllers_port = free_ports(2)
        self.url = f"https://{host}:{port}"
        self._authority = trustme.CA()
        self.ca = self.folder / "ca.pem"
        self._authority.cert_pem.write_to_path(self.ca)
        self._keep(self._authority.private_key_pem, "ca")
        self._certify("server", *{host, "127.0.0.1", *NAMES})
        self._certify("accounts", "accounts.example")
        self._port = port
        self._tls: ssl.SSLContext | None = None
        self._metallb_network: PodNetwork | None = None

    def _keep(self, key: trustme.Blob, name: str) -> Path:
        path = self.folder / f"{name}.key"
        path.touch(mode=0o600)
        key.write_to_path(path)
        return path

    def _certify(self, file: str, *names: str, user: str | None = None, group: str | None = None) -> None:
        leaf = self._authority.issue_cert(*names, common_name=user, organization_name=group)
        (self.folder / f"{file}.pem").write_bytes(leaf.cert_chain_pems[0].bytes())
        self._keep(leaf.private_key_pem, file)

    def start(self) -> None:
        """Start etcd and the API server, and wait until it is ready."""
        self._etcd.start_all()
        self.start_api()

    def start_api(self) -> None:
        """Start the API server, also again after `kill`, and wait until it is ready."""
        f = self.folder
        self._run(
            "kube-apiserver",
            f"--etcd-servers={self._etcd.endpoints[0]}",
            f"--bind-address={self._host}", f"--secure-port={self._port}", "--advertise-address=192.0.2.1",
            f"--tls-cert-file={f}/server.pem", f"--tls-private-key-file={f}/server.key",
            f"--client-ca-file={self.ca}",
            "--authorization-mode=Node,RBAC", "--enable-admission-plugins=NodeRestriction",
            f"--service-account-key-file={f}/accounts.key", f"--service-account-signing-key-file={f}/accounts.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--api-audiences=https://kubernetes.default.svc,bgplb",
            "--service-cluster-ip-range=10.96.0.0/16,fd96::/112",
            "--endpoint-reconciler-type=none", "--allow-privileged=true",
            # Enabled by default, as v1, since 1.36.
            "--feature-gates=MutatingAdmissionPolicy=true",
            "--runtime-config=admissionregistration.k8s.io/v1beta1=true",
        )  # fmt: skip
        self._until("kube-apiserver", lambda: self.run("get", "--raw=/readyz").returncode == 0)

    def _until(self, server: str, is_ready: Callable[[], object]) -> None:
        end = time.monotonic() + START_LIMIT_S
        while not is_ready():
            if time.monotonic() > end or self._running[server].poll() is not None:
                raise RuntimeError(f"{server} is not ready:\n{self.log(server)[-3000:]}")
            time.sleep(0.2)

    def start_controllers(self) -> None:
        """Start the controller manager, which creates EndpointSlices and completes the deletion of namespaces.

        The controller that evicts pods from unresponsive nodes is disabled, because these nodes have no kubelet.
        """
        f, config = self.folder, self.kubeconfig(MANAGER)
        self._run(
            "kube-controller-manager",
            f"--kubeconfig={config}", f"--authentication-kubeconfig={config}", f"--authorization-kubeconfig={config}",
            f"--service-account-private-key-file={f}/accounts.key", f"--root-ca-file={self.ca}",
            f"--cluster-signing-cert-file={self.ca}", f"--cluster-signing-key-file={f}/ca.key",
            "--use-service-account-credentials", "--leader-elect=false", "--allocate-node-cidrs=false",
            "--bind-address=127.0.0.1", f"--secure-port={self._controllers_port}",
            "--controllers=*,-node-lifecycle-controller",
        )  # fmt: skip

    def _run(self, name: str, *options: str, prefix: Sequence[str] = ()) -> None:
        with (self.folder / f"{name}.log").open("ab") as log:
            self._running[name] = subprocess.Popen(
                [*self._inside, *prefix, pinned(name), *options],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip

    def log(self, name: str) -> str:
        """A server's log."""
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def freeze(self, name: str = "kube-apiserver") -> None:
        """Stop a server's process; its connections stay open."""
        freeze(self._running[name].pid)

    def thaw(self, name: str = "kube-apiserver") -> None:
        """Resume a frozen server."""
        self._running[name].send_signal(signal.SIGCONT)

    def kill(self, name: str = "kube-apiserver") -> None:
        """SIGKILL one server."""
        process = self._running.pop(name)
        process.kill()
        process.wait(10)

    def back_up(self) -> None:
        """Kill the API server and its etcd, and back up their data. The caller must restart both."""
        self.kill()
        self._etcd.kill(0)
        shutil.copytree(self.folder / "m0", self.folder / "backup")

    def restore(self) -> None:
        """Kill the API server and its etcd, and restore the backup."""
        self.kill()
        self._etcd.kill(0)
        self._etcd.wipe(0)
        (self.folder / "backup").rename(self.folder / "m0")

    def close(self) -> None:
        """Kill all servers and remove their data."""
        for name in list(self._running):
            self.kill(name)
        if self._metallb_network is not None:
            self._metallb_network.close()
        self._etcd.close()

    def kubeconfig(self, user: str = "admin", group: str = "") -> Path:
        """A kubeconfig with a client certificate for this user. `admin` has all permissions."""
        path = self.folder / f"{user.replace(':', '-')}.kubeconfig"
        if not path.exists():
            name = path.stem
            member = group or ("system:masters" if user == "admin" else None)
            self._certify(name, "client.example", user=user, group=member)
            login = {"client-certificate": f"{self.folder}/{name}.pem", "client-key": f"{self.folder}/{name}.key"}
            self._write_config(path, login)
        return path

    def account_kubeconfig(self, namespace: str, account: str, pod: str = "") -> Path:
        """A kubeconfig with a ServiceAccount token, which is bound to `pod` if that is given."""
        path = self.folder / f"{namespace}-{account}-{pod}.kubeconfig"
        bound = (f"--bound-object-name={pod}", "--bound-object-kind=Pod") if pod else ()
        token = self.kubectl("create", "token", account, "--namespace", namespace, *bound).strip()
        self._write_config(path, {"token": token})
        return path

    def _write_config(self, path: Path, login: Mapping[str, str]) -> None:
        cluster = {"server": self.url, "certificate-authority": str(self.ca)}
        config = {
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": dict(login)}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }  # fmt: skip
        path.touch(mode=0o600)
        path.write_text(yaml.safe_dump(config))

    def run(self, *words: str, given: str = "", config: Path | None = None) -> subprocess.CompletedProcess[str]:
        """Run kubectl without checking its exit code. `given` is the input for `-f -`."""
        options = [f"--kubeconfig={config or self.kubeconfig()}", f"--cache-dir={self.folder}/cache"]
        return subprocess.run(
            [*self._inside, self._kubectl, *options, *words],
            input=given, capture_output=True, text=True, timeout=60, check=False,
        )  # fmt: skip

    def kubectl(self, *words: str, given: str = "", config: Path | None = None) -> str:
        """Run kubectl and return its output. Raises Refused on failure."""
        done = self.run(*words, given=given, config=config)
        if done.returncode != 0:
            raise Refused(done.stderr.strip())
        return done.stdout

    def call(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Send one HTTP request as the admin, and return (status, body)."""
        if self._tls is None:
            self.kubeconfig()
            self._tls = ssl.create_default_context(cafile=str(self.ca))
            self._tls.load_cert_chain(self.folder / "admin.pem", self.folder / "admin.key")
        connection = http.client.HTTPSConnection(self._host, self._port, context=self._tls, timeout=30)
        try:
            text = None if body is None else json.dumps(body)
            connection.request(method, path, text, {"Content-Type": "application/json"})
            answer = connection.getresponse()
            return answer.status, json.loads(answer.read())
        finally:
            connection.close()

    def apply(self, *objects: Mapping[str, Any], config: Path | None = None) -> str:
        """Apply objects server-side, and return kubectl's output. Raises Refused."""
        given = "\n---\n".join(json.dumps(each) for each in objects)
        return self.kubectl("apply", "--server-side", "-f", "-", given=given, config=config)

    def install_crds(self) -> None:
        """Install bgplb's CRDs as an operator would."""
        self.kubectl("apply", "--server-side", "-f", str(CRDS))
        self.kubectl("wait", "--for=condition=Established", "--timeout=60s", "-f", str(CRDS))

    def install_metallb(self) -> None:
        """Install the CRDs and roles of MetalLB's chart. Its webhook comes with `start_metallb`."""
        self.apply(*metallb_objects(*METALLB_KINDS))
        self.kubectl("wait", "--for=condition=Established", "--timeout=60s", "crd", "--all")

    def start_metallb(self, lb_class: str = RECOMMENDED_CLASS) -> None:
        """Start MetalLB's controller for Services of this load balancer class, by default the manual's.

        It has the chart's options and account, and issues its webhook's certificate. While it is killed, the API server
        refuses writes to its pools.
        """
        network = self._install_webhook()
        (deployment,) = metallb_objects("Deployment")
        pod, certificates = deployment["spec"]["template"]["spec"], self.folder / metallb.CERTIFICATES
        config = self.account_kubeconfig(metallb.NAMESPACE, pod["serviceAccountName"])
        options = [each.replace(RECOMMENDED_CLASS, lb_class) for each in pod["containers"][0]["args"]]
        options += [f"--kubeconfig={config}", f"--namespace={metallb.NAMESPACE}", f"--cert-dir={certificates}"]
        shutil.rmtree(certificates, ignore_errors=True)  # a rebuilt cluster has another CA
        self._run("metallb-controller", *options, prefix=(*network.enter, "env", f"TMPDIR={self.folder}"))
        secret = f"/api/v1/namespaces/{metallb.NAMESPACE}/secrets/{pod['volumes'][0]['secret']['secretName']}"
        self._until("metallb-controller", lambda: self.call("GET", secret)[1].get("data"))
        certificates.mkdir(parents=True, exist_ok=True)
        for name in ("tls.key", "tls.crt"):  # as a kubelet would; the controller waits for the second
            (certificates / "new").write_bytes(b64decode(self.call("GET", secret)[1]["data"][name]))
            (certificates / "new").rename(certificates / name)
        pools = f"/apis/metallb.io/v1beta1/namespaces/{metallb.NAMESPACE}/ipaddresspools?dryRun=All"
        invalid = {"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool", "metadata": {"name": "invalid"}}
        invalid["spec"] = {"addresses": ["none"]}
        self._until("metallb-controller", lambda: "denied the request" in str(self.call("POST", pools, invalid)))

    def _install_webhook(self) -> PodNetwork:
        """Apply the chart's webhook, with a Service that leads to the returned network."""
        if os.geteuid() != 0:
            unavailable("needs root for the network namespace of MetalLB's controller")
        if self._metallb_network is None:
            self._metallb_network = PodNetwork()
            self._metallb_network.reach(self._port)
            self._webhook_port = self._metallb_network.publish(metallb.WEBHOOK_PORT)
        secret, service, configuration = metallb_objects("Secret", "Service", metallb.WEBHOOK_KIND)
        for webhook in configuration["webhooks"]:
            webhook["clientConfig"]["service"]["port"] = self._webhook_port
        self.apply(secret, service | {"spec": {"type": "ExternalName", "externalName": LOOPBACK}}, configuration)
        return self._metallb_network

    def get(self, *words: str) -> Any:
        """The parsed output of `kubectl get`."""
        return json.loads(self.kubectl("get", *words, "--output=json"))
