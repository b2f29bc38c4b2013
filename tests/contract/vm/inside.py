"""The entry point in a guest kernel. Each job is a pytest run whose report the outer test reads.

python -m tests.contract.vm.inside JOB...
"""

import subprocess
import sys
from pathlib import Path

RESULTS = Path(__file__).parents[3] / "build" / "vm"
"""The one folder that outlives the virtual machine."""
JOBS: dict[str, tuple[str, ...]] = {
    "wireguard": (
        "tests/contract/kernel/test_wireguard.py",
        "tests/contract/kernel/test_endpoint_names.py",
        "tests/contract/kernel/test_unnumbered.py",
        "tests/contract/kernel/test_transport.py::test_every_kind_of_netlink_dump_is_retried_when_interrupted[wireguard_device]",
        "tests/contract/daemons/test_backend.py",
        # wireguard-go is tested on the host. It cannot run on virtual time (see deploy/lab/usermode.sh).
        *("-k", "not userspace and not fake and not wireguard_go"),
    ),
    "line-probes": ("tests/contract/kernel/test_line_probes.py", "-k", "not userspace"),
    "both-backends": ("tests/contract/daemons/test_backend.py",),
    "answers": ("tests/contract/kernel/test_ipvs.py",),
    "ipvs-takeover": ("tests/contract/kernel/test_ipvs_takeover.py",),
    "failover": ("tests/contract/vm/failover.py",),
    "kube-proxy": ("tests/contract/vm/kube_proxy.py",),
    "conntrack": ("tests/contract/vm/conntrack_size.py", "tests/contract/kernel/test_client_limits.py"),
    "cgroup-v2": ("tests/contract/vm/node.py",),
}
"""The tests of each job. pytest does not collect `failover.py` by default, because it runs only in a guest."""
MIN_CASES = {
    "wireguard": 20,
    "line-probes": 7,
    "both-backends": 4,
    "answers": 4,
    "ipvs-takeover": 9,
    "failover": 3,
    "kube-proxy": 1,
    "cgroup-v2": 1,
    "conntrack": 20,
}
"""The minimum number of tests per job, so that a missing test cannot count as passed."""
TIMEOUT_S = "600"
"""The timeout per test. Emulation is about ten times slower."""


def main(jobs: list[str]) -> int:
    """Run the jobs in order, and write their results to RESULTS/JOB.xml."""
    for job in jobs:
        print(f"job {job}", flush=True)
        command = [sys.executable, "-m", "pytest", "-v", "--no-header", "--tb=short", "-p", "no:cacheprovider"]
        record = f"--junitxml={RESULTS / f'{job}.xml'}"
        subprocess.run([*command, record, f"--timeout={TIMEOUT_S}", *JOBS[job]], check=False)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
