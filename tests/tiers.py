"""Which tests `make test-system` runs instead of `make test`, by the start of their ids.

`make test` has five minutes in a fresh clone. It leaves out what needs a build or a large download, and files that take
more than about ten seconds. Single cases carry the marker `system` or `many` themselves.
"""


def _files(folder: str, names: str) -> tuple[str, ...]:
    return tuple(f"tests/{folder}/test_{name}.py" for name in names.split())


SYSTEM = (
    "tests/cli/test_site.py::test_concurrent_site_applies_create_one_ca",
    "tests/contract/auth/",
    *_files("contract/bird", "pair"),
    *_files("contract/kernel", "connect_probe conntrack_sync dead_ends endpoint_names forward_path lan_probe"),
    *_files("contract/kernel", "leased_addresses probe_path session_addresses traffic_counters ufw uplink_client"),
    "tests/contract/site/",
    *_files("contract/store", "election_etcd faults slow_path"),
    "tests/egress/",
    *_files("kubernetes", "admission chart cluster_member controller enrolment existing_cluster gateway_pods informer"),
    *_files("kubernetes", "install local_and_shared metallb plugin pod_checks rights"),
    "tests/lab/test_lab_",
    *_files("monitoring", "alerts"),
    *_files("notify", "sender"),
    "tests/packages/",
    *_files("style", "audit from_nothing lock tiers"),
    "tests/trust/",
    *_files("vm", "lab_kernel"),
    "tests/wiring/",
)
NOT_SYSTEM = (
    "tests/kubernetes/test_controller.py::test_failover_is_published_to_the_pool_status",
    "tests/lab/test_lab_failover.py::test_a_power_cut_moves_the_pool_once_and_its_return_moves_nothing",
    "tests/packages/test_sources.py",
)
"""The exceptions. They keep a failover with a real API server, and one with real packets, in `make test`."""
