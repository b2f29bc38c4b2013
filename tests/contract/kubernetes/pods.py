"""Runs the chart's pods as processes, as there is no kubelet: their own command, volumes and service account."""

import base64
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.support.daemons.box import BGPLB, REPOSITORY
from tests.support.kubernetes.cluster import ControlPlane


class Pods:
    """The running pods by name. A pod's file system is the folder of that name."""

    def __init__(self, cluster: ControlPlane, folder: Path) -> None:
        self.cluster, self.folder = cluster, folder
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, workload: str, namespace: str, name: str, node: str = "") -> None:
        """Start a pod of the workload KIND/NAME as it is now, in place of an earlier one."""
        self.stop(name)
        spec = self.cluster.get(workload, f"--namespace={namespace}")["spec"]["template"]["spec"]
        (container,), root = spec["containers"], self.folder / name
        (etc := root / "etc/bgplb").mkdir(parents=True, exist_ok=True)
        login = self.cluster.account_kubeconfig(namespace, spec["serviceAccountName"], self._pod_on(namespace, node))

        def local(text: str) -> str:
            return text.replace("$(NAME)", name).replace("/etc/", f"{root}/etc/").replace("/dev/shm", str(root))

        for file, text in self._files(namespace, spec).items():
            if file.endswith(".yaml"):
                config = yaml.safe_load(local(text)) | {"http": {"listen": None}}
                config["kubernetes"]["kubeconfig"] = str(login)
                text = json.dumps(config)
            (etc / file).touch(0o600)
            (etc / file).write_text(text)
        words = [local(word) for word in container["command"][1:]]
        words += [] if words[0] == "orchestrator" else [f"--kubeconfig={login}"]
        words += [f"--folder={etc}"] if node else []
        settings = {each["name"]: local(each.get("value", node or name)) for each in container["env"]}
        with (root / "log").open("wb") as log:
            self._running[name] = subprocess.Popen(
                [*BGPLB, *words], cwd=REPOSITORY, env=os.environ | settings, stdout=log, stderr=log
            )

    def _pod_on(self, namespace: str, node: str) -> str:
        """A Pod on that node to bind the token to, or "" without a node."""
        if node:
            spec = {"nodeName": node, "serviceAccountName": "bgplb-node", "containers": [{"name": "x", "image": "x"}]}
            metadata = {"name": node, "namespace": namespace}
            self.cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        return node

    def _files(self, namespace: str, spec: dict[str, Any]) -> dict[str, str]:
        files = {}
        for volume in spec.get("volumes", ()):
            for source in volume.get("projected", {}).get("sources", [volume]):
                if "configMap" in source and not source["configMap"].get("optional"):
                    files |= self.cluster.get("configmap", source["configMap"]["name"], "-n", namespace)["data"]
                if secret := source.get("secret"):
                    data = self.secret(secret.get("name") or secret["secretName"], namespace)
                    files |= (
                        {each["path"]: data[each["key"]] for each in secret["items"]} if "items" in secret else data
                    )
        return files

    def secret(self, name: str, namespace: str = "bgplb-system") -> dict[str, str]:
        data = self.cluster.get("secret", name, "-n", namespace).get("data", {})
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def log(self, name: str) -> str:
        return (self.folder / name / "log").read_text()

    def stop(self, *names: str) -> None:
        """End these pods, or all. Each must still have been running."""
        stopping = {name: self._running.pop(name) for name in names or list(self._running) if name in self._running}
        ended = [name for name, process in stopping.items() if process.poll() is not None]
        for process in stopping.values():
            process.terminate()
        for process in stopping.values():
            process.wait(30)
        assert not [self.log(name) for name in ended]
