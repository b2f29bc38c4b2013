"""Runs etcdctl as root in a lab, to inspect etcd independently of bgplb."""

import os
import signal
import subprocess
import threading
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Self

from bgplb_lab import control
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Auth


def etcdctl(lab: Lab, *argv: str, members: Sequence[str] = ()) -> str:
    """Run `etcdctl` on the management network and return its output; raises LabError if it fails.

    `members`: the endpoints to use, by default all.
    """
    host = root_host(lab)
    command, environment = etcdctl_command(lab, *argv, members=members)
    return lab.run_on(host, *command, environment=environment)


def root_host(lab: Lab) -> str:
    """Pick a running host that has the credentials of etcd's root user."""
    names = lab.topology.orchestrators
    return next((name for name in names if name in lab.pids()), names[0])


def etcdctl_command(lab: Lab, *argv: str, members: Sequence[str] = ()) -> tuple[list[str], dict[str, str]]:
    """Return the command line and environment that run `etcdctl` as etcd's root user on an orchestrator host."""
    auth, store = lab.topology.auth, lab.topology.etcd_urls
    command = ["etcdctl", f"--endpoints={','.join(store[name] for name in members or store)}"]
    environment = {"ETCDCTL_API": "3"}
    if auth is not Auth.NONE:
        command.append("--cacert=/etc/bgplb/ca.pem")
    if auth is Auth.CERTIFICATE:
        command += ["--cert=/etc/bgplb/root.pem", "--key=/etc/bgplb/root.key"]
    elif auth is Auth.PASSWORD:
        secret = lab.path_in(root_host(lab), "/etc/bgplb/root.password")
        environment |= {"ETCDCTL_USER": "root", "ETCDCTL_PASSWORD": secret.read_text(encoding="utf-8").strip()}
    return [*command, *argv], environment


class EtcdWatch(ABC):
    """Context manager that runs `etcdctl watch` with these arguments, and `read` in a thread."""

    def __init__(self, lab: Lab, *argv: str, nice: int = 0) -> None:
        command, environment = etcdctl_command(lab, "watch", *argv)
        entered = ["nice", "-n", str(nice), *control.nsenter(lab.pid(root_host(lab)), command, all_namespaces=True)]
        environment |= {"PATH": control.SERVICE_PATH}
        # nsenter forks to enter a PID namespace; a separate process group lets us kill both processes.
        self.process = subprocess.Popen(
            entered, stdout=subprocess.PIPE, text=True, env=environment, start_new_session=True
        )
        self.reader = threading.Thread(target=self.read, name="etcd watch", daemon=True)
        self.reader.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.reader.join()

    @abstractmethod
    def read(self) -> None:
        """Consume the output of `process` until it exits."""
