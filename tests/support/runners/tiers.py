"""Assigns tests to the system tier, the smoke tests and the areas, by the start of their ids.

`make test` leaves out what needs a build or a large download, and files that take more than about ten seconds. Single
cases carry the marker `system` or `many` themselves. A pure test (tests/needs.py) without such a marker stays in
`make test` even if `SYSTEM` lists its file.
"""


def _files(folder: str, names: str) -> tuple[str, ...]:
    return tuple(f"tests/{folder}/test_{name}.py" for name in names.split())


def _folders(names: str) -> tuple[str, ...]:
    return tuple(f"tests/{name}/" for name in names.split())


def _labs(names: str) -> tuple[str, ...]:
    return tuple(f"tests/lab/test_lab_{name}.py" for name in names.split())


SYSTEM = (
    "tests/cli/test_site.py::test_concurrent_site_applies_create_one_ca",
    "tests/cni/",
    "tests/contract/auth/",
    *_files("contract/bird", "pair unnumbered"),
    *_files("contract/kernel", "connect_probe conntrack_sync dead_ends endpoint_names forward_path lan_probe"),
    *_files("contract/kernel", "leased_addresses probe_path session_addresses traffic_counters ufw uplink_client"),
    *_files("contract/kernel", "backend_devices client_evidence line_probes shipped_tunnel spread_neighbours"),
    *_files("contract/kernel", "real_applications tenant_flows"),
    *_files("contract/kernel", "client_limits kernel_trials nft_features other_programs outside_check stopped_process"),
    *_files("contract/kernel", "resets routing_guard"),
    "tests/contract/site/",
    *_files("contract/store", "compaction election_etcd faults slow_path"),
    "tests/egress/",
    *_files("kubernetes", "admission chart cluster_member controller enrolment existing_cluster gateway_pods informer"),
    *_files("kubernetes", "egress_pods install local_and_shared metallb platform_settings plugin pod_checks rights"),
    *_files("kubernetes", "network_policies released_chart tenant_roles uninstall"),
    *_files("kubernetes", "admission_updates external_ips load_balancers takeover"),
    *_files("kubernetes", "claimed_addresses claims disturbed_addresses disturbed_rebuilds kept_addresses"),
    "tests/lab/test_lab_",
    *_files("monitoring", "alerts pages"),
    *_files("notify", "dns_providers sender"),
    "tests/old_kernel/",
    "tests/packages/",
    *_files("style", "apt_lists areas audit evidence fresh_setup interrupts tiers"),
    "tests/trust/",
    *_files("vm", "lab_kernel"),
    "tests/wiring/",
)
FIRST_TIER_LAB = "tests/lab/test_lab_failover.py::test_a_power_cut_moves_the_pool_once_and_its_return_moves_nothing"
NOT_SYSTEM = (
    "tests/kubernetes/test_controller.py::test_failover_is_published_to_the_pool_status",
    FIRST_TIER_LAB,
    "tests/packages/test_image_archive.py",
    "tests/packages/test_sources.py",
)
"""The exceptions. They keep a failover with a real API server, and one with real packets, in `make test`."""

SMOKE = (
    # This builds the packages beside other tests. The labs, which need them, run alone.
    "tests/packages/test_built.py::test_a_servers_packages_fit_in_80_mib",
    # The README's five commands, from the packages and under their units.
    "tests/lab/test_lab_quick_start.py::test_quick_start_commands_serve_an_outside_client",
    "tests/lab/test_lab_quick_start.py::test_the_standby_serves_after_a_power_cut_of_the_owner",
    *_files("trust", "hardening units"),
    # The chart, on real nodes and on an API server.
    "tests/lab/test_lab_pods.py::test_chart_install_gives_a_healthy_site_without_root_keys_or_privileged_pods",
    "tests/lab/test_lab_pods.py::test_datapath_verification_passes_with_gateway_pods",
    "tests/kubernetes/test_admission.py::test_admission_rejects_a_prefix_that_overlaps_another_pool",
    *_files("kubernetes", "chart gateway_pods rights"),
    # The stand-ins for CNI plugins.
    *_files("cni", "replacement source_filter"),
    # Egress and kernel WireGuard, in the guest kernel.
    *_files("egress", "failover"),
    "tests/vm/test_lab_kernel.py::test_vm_job_passes_with_kernel_wireguard[wireguard]",
    # An upgrade, and kept connections.
    *_labs("upgrade"),
    "tests/lab/test_lab_connections.py::test_planned_moves_reset_no_connection_despite_client_port_reuse",
    # Real etcd and BIRD.
    *_files("contract/auth", "backup join roles"),
    *_files("contract/bird", "pair"),
    *_files("contract/store", "election_etcd"),
    # Notifications, the page and the Python API.
    *_files("notify", "sender"),
    *_files("wiring", "api page"),
    *_files("style", "areas"),
)
"""The system tests among these are `make test-smoke`, which takes each real path once."""

AREAS = {
    "core": _folders("agents cli dataplane fsm leader recovery"),
    "simulation": _folders("sim"),
    "etcd": _folders("contract/auth contract/site contract/store"),
    "kernel": _folders("birdctl contract/bird contract/kernel vm"),
    "old-kernel": _folders("old_kernel"),
    "daemons": _folders("monitoring notify wiring"),
    "security": (*_folders("trust"), *_labs("keys login secrets")),
    "failover": _labs("busy failover gateway_losses long_path lost_and_frozen manual outside_ipv6 stalled_tunnel"),
    "server": _labs("server_faults"),
    "spread": _labs("resizing spread spread_paths"),
    "existing-network": (*_labs("existing_network pods_ipv6"), *_files("packages", "ipv6_only")),
    "edges": _labs("edge_paths edges second_server"),
    "control-plane": _labs("clocks control_plane_losses leadership withdraw"),
    "health": _labs("gray_failure ipv6 pool_health telemetry"),
    "connections": _labs("connections conntrack_sync former_owners resets"),
    "scenarios": _labs("scenarios scenarios_with_options"),
    "expose": _labs("expose home home_clock notify one_gateway real_services verdict"),
    "routed-hosts": (
        *_labs("allow_lists edge_outbound haproxy host_step long_lists recipes"),
        *_labs("routed_host_packages routed_hosts"),
    ),
    "exposure-model": _labs("exposure_model refused_rules"),
    "rule-reports": _labs("rule_reports"),
    "egress": _files("egress", "connection_survival failover kernel_trials manual upgrade"),
    "egress-paths": _files("egress", "guarantees"),
    "egress-tenants": _files("egress", "abuse_report boot_isolation compute_pod separation"),
    "kubernetes": (
        *_files("kubernetes", "controller existing_cluster informer local_and_shared metallb platform_settings plugin"),
        *_files("kubernetes", "api large_objects outbound_agent pool_index service_input"),
        *_labs("kubernetes"),
    ),
    "addresses": (
        *_files("kubernetes", "claimed_addresses claims disturbed_addresses disturbed_rebuilds kept_addresses"),
        *_labs("pods_addresses pods_rebuild"),
    ),
    "takeover": _files("kubernetes", "external_ips takeover"),
    "recovery-model": _files("kubernetes", "recovery_model"),
    "neighbours": _files("kubernetes", "admission_updates gitops load_balancers network_policies"),
    "chart": (
        *_files("kubernetes", "admission chart cluster_member egress_pods enrolment gateway_pods install pod_checks"),
        *_files("kubernetes", "released_chart rights tenant_roles uninstall"),
    ),
    "pods": _labs("pods pods_outbound pods_server pods_upgrade"),
    "pods-connections": _labs("pods_connections"),
    "pods-neighbours": _labs("pods_gitops pods_load_balancers pods_observed pods_uninstall"),
    "pods-release": _labs("pods_release"),
    "pods-servers": _labs("pods_two_servers"),
    "cni": (*_folders("cni"), *_labs("autodetection ebpf")),
    "packages": (
        *_files("packages", "built bundled_programs installed notify repeated_setup repository wheel"),
        *_labs("host_lifecycle quick_start quick_start_wheel"),
    ),
    "own-python": _files("packages", "own_python"),
    "platforms": _files("packages", "known_faults platforms"),
    "manual": _files("packages", "manual"),
    "host-defaults": _files("packages", "host_defaults no_router seen_clients"),
    "busy-clients": _files("packages", "busy_clients"),
    "publishing": _files("packages", "release"),
    "container": _labs("container docker"),
    "restore": _files("packages", "recovery restore"),
    "certificates": _files("packages", "ca_extension certificates"),
    "lasting-faults": _files("packages", "lasting_faults"),
    "outside-check": _files("packages", "outside_check"),
    "neglect": _files("packages", "neglect"),
    "watchdog": (*_files("packages", "hung_daemons watchdog_packaging"), *_labs("pods_hung")),
    "reboot": _files("packages", "reboot restarts"),
    "resting": _files("packages", "resting resting_tunnels"),
    "servers": _files("packages", "dns three_servers"),
    "server-states": _files("packages", "server_states"),
    "two-servers": _files("packages", "server_guards two_servers"),
    "homes": _files("packages", "homes_join homes_lans homes_old_site homes_reports homes_two_houses"),
    "backup-lines": (*_files("packages", "homes_backup_gateway homes_lines"), *_labs("homes_pods")),
    "backends": (*_files("packages", "homes_backup homes_backup_options homes_names"), *_labs("homes_backup")),
    "resets": _files("packages", "homes_caddy homes_resets"),
    "dns-providers": _files("packages", "dns_providers"),
    "lost-data": (*_files("packages", "lost_data"), *_files("compat", "mixed_sharing shared_formats")),
    "upgrades": (*_labs("upgrade"), *_files("packages", "upgrade upgrade_all_at_once")),
    "upgrade-command": _files("packages", "upgrade_one_server upgrade_separate_hosts upgrade_three_servers"),
    "etcd-alias": _files("packages", "etcd_alias"),
    "tooling": (*_folders("docs style"), *_labs("cli demos evidence itself rivals soak tutorial")),
}
"""Every system and chaos test is in exactly one area. Split one whose system tests take ten minutes on two cores."""
