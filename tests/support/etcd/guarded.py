"""A real etcd behind TLS with access control on, set up by the command that an operator would use."""

import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from typing import Literal

import grpc
import trustme
import yaml
from bgplb_lab import standard

from orchestrator.config.sections import Etcd
from orchestrator.process.clock import BootClock
from orchestrator.store.connect import open_store, read_credentials
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.schema.keys import Keys
from orchestrator.store.stubs import etcd_pb2 as pb
from orchestrator.store.stubs import etcd_pb2_grpc as rpc
from tests.support.daemons.box import BGPLB, REPOSITORY
from tests.support.daemons.orchestrators import (
    OrchestratorProcesses,
)
from tests.support.etcd.cluster import EtcdCluster, patient_store

Login = Literal["password", "certificate"]

PRINCIPAL_FLAGS = ("--orchestrator", "orch-1", "--orchestrator", "orch-2", "--edge", "edge-1", "--edge", "edge-2",
          "--node", "gw-a", "--node", "gw-b", "--node", "worker-1.example.com", "--operator", "alice")  # fmt: skip
USERS = ("root", "bgplb-orchestrator-orch-1", "bgplb-orchestrator-orch-2", "bgplb-edge-edge-1", "bgplb-edge-edge-2",
         "bgplb-node-gw-a", "bgplb-node-gw-b", "bgplb-node-worker-1.example.com", "bgplb-operator-alice")  # fmt: skip
KEYS = Keys()
ORCHESTRATOR, OTHER_ORCHESTRATOR, OPERATOR = (
    "bgplb-orchestrator-orch-1",
    "bgplb-orchestrator-orch-2",
    "bgplb-operator-alice",
)


@dataclass
class SecuredEtcd:
    """A single etcd member, its CA, and a folder with each user's credentials."""

    folder: Path
    login: Login
    program: str | Path = "etcd"
    inside: tuple[str, ...] = ()
    """The command prefix that enters the namespaces of etcd and the commands, if they have their own."""
    host: str = "127.0.0.1"
    more_flags: tuple[str, ...] = ()
    passwords: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._authority = trustme.CA()
        self._authority.cert_pem.write_to_path(self.folder / "ca.pem")
        self._authority.cert_pem.write_to_path(self.folder / "clients.pem")
        server = self._authority.issue_cert(self.host, "localhost")
        self._keep(server, "server")
        flags = [f"--cert-file={self.folder}/server.pem", f"--key-file={self.folder}/server.key"]
        if self.login == "certificate":
            flags += [f"--trusted-ca-file={self.folder}/clients.pem", "--client-cert-auth=true"]
        self.cluster = EtcdCluster(
            1,
            (*flags, *self.more_flags),
            scheme="https",
            command=(*self.inside, str(self.program)),
            host=self.host,
        )
        (self.folder / "passwords").mkdir()
        for user in USERS:
            if self.login == "certificate":
                self._keep(self._authority.issue_cert("client.example", common_name=user), user)
            else:
                self.passwords[user] = secrets.token_hex(16)
                path = self.folder / "passwords" / user
                path.write_text(self.passwords[user] + "\n")
                path.chmod(0o600)

    def _keep(self, leaf: trustme.LeafCert, name: str) -> None:
        chain = b"".join(blob.bytes() for blob in leaf.cert_chain_pems)
        (self.folder / f"{name}.pem").write_bytes(chain)
        key = self.folder / f"{name}.key"
        key.touch(mode=0o600)
        leaf.private_key_pem.write_to_path(key)

    def authority_key(self) -> Path:
        """The CA key that signs user certificates."""
        path = self.folder / "ca.key"
        path.touch(mode=0o600)
        self._authority.private_key_pem.write_to_path(path)
        return path

    def reject_existing_certificates(self) -> None:
        """Make etcd reject all existing certificates from its next start."""
        self._authority = trustme.CA()
        (self.folder / "clients.pem").write_bytes(self._authority.cert_pem.bytes())

    def issue_certificate(self, user: str, not_after: datetime | None = None) -> None:
        """Replace this user's certificate with a new one."""
        begin = not_after - timedelta(days=1) if not_after else None
        leaf = self._authority.issue_cert("client.example", common_name=user, not_before=begin, not_after=not_after)
        self._keep(leaf, user)

    def section(self, user: str) -> dict[str, object]:
        """The section `etcd` of a configuration file for this user."""
        found: dict[str, object] = {"endpoints": self.cluster.endpoints, "ca": f"{self.folder}/ca.pem"}
        if self.login == "certificate":
            return {**found, "cert": f"{self.folder}/{user}.pem", "key": f"{self.folder}/{user}.key"}
        return {**found, "username": user, "password_file": f"{self.folder}/passwords/{user}"}

    def config(self, user: str, file: str, **fields: object) -> Path:
        """A configuration file that logs in as this user."""
        path = self.folder / f"{file}.yaml"
        path.write_text(yaml.safe_dump({"etcd": self.section(user), **fields}))
        return path

    def orchestrators(self, folder: Path) -> OrchestratorProcesses:
        """Orchestrators with the lab's manifests, each with its own user."""
        (manifests := folder / "manifests").mkdir(parents=True)
        for name, text in standard.topology().manifests.items():
            (manifests / name).write_text(text)
        return OrchestratorProcesses(folder, self.section, manifests=str(manifests))

    def store(self, user: str) -> EtcdStore:
        """A store client that logs in as this user. Needs a running event loop."""
        return open_store(section_of(self.section(user)), BootClock())

    def patient_store(self, user: str) -> EtcdStore:
        """Like `store`, with the timeouts of `patient_store`."""
        login = read_credentials(section_of(self.section(user)))
        return patient_store(self.cluster.endpoints, login.tls, login.username, login.password)

    @contextmanager
    def session(self, user: str) -> Iterator[tuple[grpc.Channel, list[tuple[str, str]]]]:
        """A plain gRPC channel and the metadata that log in as this user, for requests that the store never makes."""
        suffixes = ("key", "pem") if self.login == "certificate" else ()
        files = [(self.folder / name).read_bytes() for name in ("ca.pem", *(f"{user}.{each}" for each in suffixes))]
        target, credentials = self.cluster.endpoints[0].removeprefix("https://"), grpc.ssl_channel_credentials(*files)
        with grpc.secure_channel(target, credentials, [("grpc.enable_http_proxy", 0)]) as channel:
            metadata = []
            if self.login == "password":
                login = pb.AuthenticateRequest(name=user, password=self.passwords[user])
                metadata.append(("token", rpc.AuthStub(channel).Authenticate(login, timeout=10).token))
            yield channel, metadata

    def bgplb(self, *arguments: str, config: Path | None = None) -> subprocess.CompletedProcess[str]:
        """Run a `bgplb` command and wait for it to exit."""
        more = ["--config", str(config)] if config is not None else []
        return subprocess.run(
            [*self.inside, *BGPLB, *arguments, *more],
            cwd=REPOSITORY,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def bootstrap(self, *arguments: str) -> str:
        """Run `bgplb etcd bootstrap-auth` as root for PRINCIPAL_FLAGS and return its output. Raises if it fails."""
        words = ["etcd", "bootstrap-auth", *(arguments or PRINCIPAL_FLAGS)]
        if self.login == "password":
            words += ["--passwords", f"{self.folder}/passwords"]
        done = self.bgplb(*words, config=self.config("root", "root"))
        if done.returncode != 0:
            raise RuntimeError(f"{words}: {done.returncode}\n{done.stdout}{done.stderr}")
        return done.stdout


def section_of(fields: dict[str, object]) -> Etcd:
    """The `etcd` section as a daemon parses it."""
    return Etcd.model_validate(fields)
