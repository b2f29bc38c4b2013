"""A program for the guest kernel: two tenants use one inner address in turn, the owner dies, and its standby is asked.

python -m tests.e2e.send_egress.abuse_report RECORD.json
"""

import json
import shutil
import sys
import time
from dataclasses import replace
from pathlib import Path

import yaml
from bgplb_lab import configs, control, minimal, observe, standard
from bgplb_lab.demo import running_lab, wait_for_move
from bgplb_lab.egress import tenants
from bgplb_lab.egress.demo import DemoRunner
from bgplb_lab.egress.workload import run_workload
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Profile, Topology

from tests.e2e.send_egress.upgrading import print_line

CONFIG = "bgplb/node-agent.yaml"
TIMEOUT_S = 120.0
CONNECT = """
import _socket, sys
link = _socket.socket(_socket.AF_INET6 if ":" in sys.argv[1] else _socket.AF_INET)
link.settimeout(1)
print(link.connect_ex((sys.argv[1], int(sys.argv[2]))))
"""


def with_log(topology: Topology) -> Topology:
    hosts = dict(topology.machines)
    for name in topology.gateways:
        config = yaml.safe_load(hosts[name].files[CONFIG])
        config["egress"]["log_size_mb"] = 16
        hosts[name] = replace(hosts[name], files={**hosts[name].files, CONFIG: configs.to_yaml(config)})
    return replace(topology, machines=hosts)


def peers(lab: Lab) -> set[tuple[str, str]]:
    """Return the (address, port) of the server's clients, as it would put them into a report."""
    lines = lab.run_on("client", "ss", "-Htn", "state", "established", f"sport = :{tenants.PORT}").splitlines()
    ends = (line.split()[-1].rpartition(":") for line in lines)
    return {(address.strip("[]").removeprefix("::ffff:"), port) for address, _, port in ends}


def lookup(lab: Lab, gateway: str, address: str, at_s: float, *words: str) -> dict:
    command = [lab.programs.bgplb, "egress", "lookup", address, *words]
    return json.loads(lab.run_on(gateway, *command, "--at", f"{at_s:.3f}", "--within", "1s", "-o", "json"))


def knock_as(lab: Lab, name: str, port: int) -> float:
    """Give the spare tenant a policy of this name, try a closed port, delete the policy, and return when it tried."""
    manifest, policy = lab.disk_folder / "manifests" / "late.yaml", tenants.policy(tenants.ISOLATED_TENANT)

    def wait_for_state(expected: list[str]) -> None:
        def reached() -> bool | None:
            policies = observe.query_orchestrator(lab, {"cmd": "dump", "history": 0})["policies"]
            return [each["state"] for each in policies if each["vpc"] == policy["spec"]["vpcRef"]] == expected or None

        control.wait_for(f"policy {name} to be {expected or 'deleted'}", reached, TIMEOUT_S)

    manifest.write_text(yaml.safe_dump(policy | {"metadata": {"namespace": name, "name": "internet"}}))
    wait_for_state(["ActiveHealthy"])
    lab.run_on(tenants.ISOLATED_TENANT.name, sys.executable, "-I", "-S", "-c", CONNECT, tenants.SERVER, str(port))
    at_s = time.time()
    time.sleep(3)  # within two seconds of a change of holders, a lookup lists both
    manifest.unlink()
    wait_for_state([])
    time.sleep(5)  # the gateways release the inner address, which no status shows
    return at_s


def main(record: Path) -> None:
    topology = with_log(tenants.with_tenants(standard.topology(standard.Options(profile=Profile.WAN))))
    lab = Lab("egress", print_line, minimal.single_replica(topology))
    with running_lab(lab):
        runner = DemoRunner(lab, print_line)
        owner = runner.wait_settled()
        (standby,) = set(lab.topology.gateways) - {owner}
        knocked_s = {name: knock_as(lab, name, 22) for name in ("first", "second")}
        with run_workload(lab, 1) as finish:
            time.sleep(2)
            before_s, reported = time.time(), sorted(peers(lab))
            time.sleep(4)  # a standby doubts the last seconds before its peer fell silent
            runner.cut_power(owner)
            wait_for_move(lab, owner)
            time.sleep(5)
            after_s = time.time()
            time.sleep(2)
            traffic = finish("power cut", standby)
        time.sleep(6)  # an idle log is up to five seconds behind
        shutil.copytree(lab.path_in(standby, "/var/lib/bgplb/translations"), record.with_name("translations"))
        public, to_server = tenants.PREFIXES[0].partition("/")[0], ("--destination", tenants.SERVER)
        result = {
            "knocks": {name: lookup(lab, standby, public, at_s, *to_server) for name, at_s in knocked_s.items()},
            "before": lookup(lab, standby, reported[0][0], before_s, reported[0][1], "--protocol", "tcp"),
            "after": [lookup(lab, standby, each, after_s, "--protocol", "tcp") for each in dict(reported)],
            "reported": reported,
            "traffic": vars(traffic),
        }
    record.write_text(json.dumps(result))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
