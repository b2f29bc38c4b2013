"""The safety code that `make mutants` mutates, and the quick tests that must notice.

Tests may use the real kernel only for code without I/O: a mutant of other code could leave the test's namespace.
"""

from collections.abc import Mapping
from typing import NamedTuple


class Group(NamedTuple):
    sources: Mapping[str, tuple[str, ...]]
    """Each file with the functions, classes or methods to mutate; none means the whole file."""
    tests: tuple[str, ...]


GROUPS = {
    "fencing": Group({"fsm/fence.py": ()}, ("tests/fsm/test_fence.py", "tests/fsm/test_shards.py")),
    "plans": Group(
        {
            "orchestrator/agents/edge/plans.py": (),
            "fsm/pool/selection.py": ("plan_targets", "is_automatic"),
            "fsm/pool/evaluate.py": ("_plan_outdated",),
            "fsm/pool/actions.py": ("arm_plans", "supersede_epoch"),
        },
        ("tests/agents/test_plan_choice.py", "tests/fsm/test_arming.py"),
    ),
    "tokens": Group(
        {
            "orchestrator/site/join/records.py": (),
            "orchestrator/site/join/registry.py": (),
        },
        ("tests/cli/test_join_tokens.py",),
    ),
    "server-tokens": Group(
        {"orchestrator/site/servers/admission.py": ("admit_server",)}, ("tests/cli/test_server_admission.py",)
    ),
    "quorum": Group(
        {"orchestrator/site/servers/quorum.py": ("Seat", "voter_count", "next_step", "_demotion")},
        ("tests/contract/site/test_quorum.py",),
    ),
    "allow-lists": Group(
        {
            "dataplane/nft/allow_lists.py": (),
            "dataplane/nft/_allow_sets.py": (),
            "dataplane/conntrack/edge_flows.py": (),
        },
        (
            "tests/contract/kernel/test_allow_list_packets.py",
            "tests/contract/kernel/test_long_lists.py",
            "tests/dataplane/test_edge_flows.py",
        ),
    ),
    "tunnel-filter": Group({"dataplane/nft/tunnel_filter.py": ()}, ("tests/contract/kernel/test_tunnel_packets.py",)),
    "outbound": Group(
        {
            "dataplane/nft/outbound.py": (),
            "orchestrator/agents/node/outbound.py": (
                "policy_rules",
                "OutboundSources._compute",
                "_delete_mistranslated",
            ),
        },
        ("tests/contract/kernel/test_outbound_packets.py", "tests/agents/test_outbound_sources.py"),
    ),
    "ports": Group(
        {
            "orchestrator/kube/services/port_claims.py": (),
            "orchestrator/agents/edge/port_mappings.py": ("PortMappings._usable", "_is_reachable"),
            "dataplane/host/sockets.py": ("ports_in_use",),
        },
        ("tests/leader/test_port_claims.py", "tests/agents/test_port_mappings.py", "tests/agents/test_edge_guards.py"),
    ),
    "deletion": Group({"orchestrator/leader/intent.py": ()}, ("tests/leader/test_intent_writes.py",)),
    "expose": Group(
        {
            "orchestrator/site/expose/removal.py": (
                "_delete",
                "await_removal",
                "_unconfirmed_reasons",
                "_without_manifest",
            ),
            "orchestrator/site/expose/selection.py": ("open_ports", "RemovalRequest", "by_name"),
        },
        ("tests/cli/test_expose_guards.py",),
    ),
    "restore": Group(
        {
            "orchestrator/site/setup/restore.py": ("restore_server", "_require_no_site"),
            "orchestrator/site/backup/restore.py": ("next_step", "require_finished"),
        },
        ("tests/cli/test_restore_steps.py",),
    ),
    "clones": Group(
        {
            "orchestrator/store/session/duplicates.py": ("is_renewed", "wait_until_free"),
            "orchestrator/wiring/duplicates.py": ("run_unless_duplicate", "_is_duplicate"),
        },
        ("tests/agents/test_duplicates.py",),
    ),
    "policy": Group(
        {"fsm/policy/table.py": (), "fsm/policy/failover.py": (), "fsm/policy/core.py": (), "fsm/policy/view.py": ()},
        (
            "tests/fsm/test_policy_table.py",
            "tests/fsm/test_policy_reconcile.py",
            "tests/fsm/test_policy_paths.py",
            "tests/leader/test_egress_recovery.py",
        ),
    ),
    "servers": Group(
        {f"fsm/_server/{name}.py": () for name in ("table", "core", "services", "listing", "history")},
        ("tests/fsm/test_server_machine.py",),
    ),
    "placement": Group(
        {f"fsm/pool/{name}.py": () for name in ("_homes", "_placement", "_failback")}, ("tests/fsm/test_pool_homes.py",)
    ),
    "timers": Group(
        {"fsm/_hold_down.py": (), "orchestrator/store/_periodic.py": ()},
        ("tests/fsm/test_hold_down.py", "tests/agents/test_periodic.py"),
    ),
    "verdicts": Group(
        {
            "orchestrator/status/verdict.py": (),
            "orchestrator/status/_reasons.py": (),
            "orchestrator/status/_optional.py": (),
            "orchestrator/status/host_reasons.py": (),
            "fsm/health/availability.py": (),
            "fsm/health/served.py": (),
        },
        (
            "tests/cli/test_verdict_rules.py",
            "tests/cli/test_verdict_causes.py",
            "tests/cli/test_verdict_exceptions.py",
            "tests/cli/test_incidents.py",
            "tests/cli/test_server_states.py",
            "tests/fsm/test_availability.py",
        ),
    ),
}
