"""Runs the commands of docs/guides/install-manual.md on six minimal Debian hosts."""

from concurrent.futures import ThreadPoolExecutor

from tests.support.sites.installation import ARRIVED, EDGE, GATEWAYS, ORCHESTRATORS, Installation, blocks


class ManualInstallation(Installation):
    """An installation whose hosts are configured file by file."""

    def install(self) -> None:
        self.programs()
        authority, every, _ = blocks("Certificates", "sh")
        self["orch-1"].type(authority + every)
        self._etcd()
        for name in ORCHESTRATORS:
            self._orchestrator(name)
        self._keys(EDGE, "bgplb-edge-edge-1")
        self[EDGE].write("/etc/bgplb/edge-agent.yaml", blocks("Edge", "yaml")[0])
        self[EDGE].type(blocks("Edge", "sh")[0])
        for number, name in enumerate(GATEWAYS, 1):
            self._gateway(name, number)
        self.serve()
        self.copy_credentials("orch-1", "bgplb-operator-alice.pem", "bgplb-operator-alice.key")
        self["orch-1"].write("/etc/bgplb/cli.yaml", blocks("Operator", "yaml")[0])
        self["orch-1"].type(blocks("Operator", "sh")[0], ARRIVED)

    def copy_credentials(self, name: str, *files: str) -> None:
        """Copy `ca.pem` and a host's own credentials to it."""
        for file in ("ca.pem", *files):
            self[name].write(f"{ARRIVED}/{file}", self["orch-1"].read(f"/root/pki/{file}"), 0o600)

    def _etcd(self) -> None:
        prepare, restart, bootstrap = blocks("etcd", "sh")
        (settings,) = blocks("etcd", "ini")
        for name in ORCHESTRATORS:
            self.copy_credentials(name, f"etcd-{name}.pem", f"etcd-{name}.key")
            self[name].type(prepare.replace("orch-1", name), ARRIVED)
            lines = [
                line
                if line.startswith("ETCD_INITIAL_CLUSTER=")
                else line.replace("orch-1", name).replace("10.99.0.11", f"10.99.0.1{name[-1]}")
                for line in settings.splitlines()
            ]
            self[name].write("/etc/bgplb/etcd.env", "\n".join(lines) + "\n")
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: self[name].type(restart), ORCHESTRATORS))
        self["orch-1"].write("/root/etcd-root.yaml", blocks("etcd", "yaml")[0])
        assert "access control: on" in self["orch-1"].type(bootstrap)

    def _orchestrator(self, name: str) -> None:
        prepare, start = blocks("Orchestrators", "sh")
        self.copy_credentials(name, f"bgplb-orchestrator-{name}.pem", f"bgplb-orchestrator-{name}.key")
        self[name].type(prepare.replace("orch-1", name), ARRIVED)
        self[name].write("/etc/bgplb/orchestrator.yaml", blocks("Orchestrators", "yaml")[0].replace("orch-1", name))
        self[name].write("/etc/bgplb/manifests/web.yaml", blocks("2. Describe the site", "yaml")[1])
        self[name].type(start)

    def _keys(self, name: str, user: str) -> None:
        self.copy_credentials(name, f"{user}.pem", f"{user}.key")
        self[name].type(blocks("Certificates", "sh")[2].replace("bgplb-edge-edge-1", user), ARRIVED)

    def _gateway(self, name: str, number: int) -> None:
        self._keys(name, f"bgplb-node-{name}")
        config = blocks("Gateways", "yaml")[0].replace("gw-a", name).replace("10.10.0.11", f"10.10.0.1{number}")
        self[name].write("/etc/bgplb/node-agent.yaml", config.replace("10.10.0.21", f"10.10.0.1{3 - number}"))
        self[name].type(blocks("Gateways", "sh")[0])
