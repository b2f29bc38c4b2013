"""The safety code that `make mutants` mutates, and the quick tests that must notice.

Tests may use the real kernel only for code without I/O: a mutant of other code could leave the test's namespace.
"""

from collections.abc import Mapping
from typing import NamedTuple


class Group(NamedTuple):
    sources: Mapping[str, tuple[str, ...]]
    """Each file with the functions, classes or methods to mutate; none means the whole file."""
    tests: tuple[str, ...]
    sandbox: bool = False
    """For code that deletes files or stops services. Its mutants can write only below build/mutants."""


GROUPS = {
    "fencing": Group(
        {"fsm/fence.py": ()},
        ("tests/unit/fsm/test_fence.py", "tests/unit/fsm/test_shards.py", "tests/unit/edge/test_edge_fallback.py"),
    ),
    "plans": Group(
        {
            "orchestrator/edge/plans.py": (),
            "fsm/pool/selection.py": ("plan_targets", "is_automatic"),
            "fsm/pool/evaluate.py": ("_plan_outdated",),
            "fsm/pool/actions.py": ("arm_plans", "supersede_epoch"),
        },
        (
            "tests/unit/edge/test_plan_choice.py",
            "tests/unit/edge/test_edge_fallback.py",
            "tests/unit/edge/test_edge_errors.py",
            "tests/unit/fsm/test_arming.py",
            "tests/unit/fsm/test_per_edge.py",
        ),
    ),
    "tokens": Group(
        {
            "orchestrator/site/join/records.py": (),
            "orchestrator/site/join/registry.py": (),
        },
        ("tests/unit/site/test_join_tokens.py",),
    ),
    "server-tokens": Group(
        {"orchestrator/site/servers/admission.py": ("admit_server",)}, ("tests/unit/site/test_server_admission.py",)
    ),
    "quorum": Group(
        {"orchestrator/site/servers/quorum.py": ("Seat", "voter_count", "next_step", "_demotion")},
        ("tests/contract/site/test_quorum.py",),
    ),
    "allow-lists": Group(
        {
            "dataplane/nft/allow_lists.py": (),
            "dataplane/nft/matches.py": (),
            "dataplane/conntrack/edge_flows.py": (),
        },
        (
            "tests/contract/kernel/test_allow_list_packets.py",
            "tests/contract/kernel/test_long_lists.py",
            "tests/contract/kernel/test_edge_filters.py",
            "tests/unit/dataplane/test_edge_flows.py",
            "tests/unit/dataplane/test_nft_matches.py",
        ),
    ),
    "tunnel-filter": Group({"dataplane/nft/tunnel_filter.py": ()}, ("tests/contract/kernel/test_tunnel_packets.py",)),
    "outbound": Group(
        {
            "dataplane/nft/outbound.py": (),
            "orchestrator/gateway/outbound.py": (
                "policy_rules",
                "OutboundSources._compute",
                "_delete_mistranslated",
            ),
        },
        ("tests/contract/kernel/test_outbound_packets.py", "tests/unit/gateway/test_outbound_sources.py"),
    ),
    "list-filters": Group(
        {
            "orchestrator/edge/address_lists.py": tuple(
                f"AddressLists.{name}" for name in ("stage", "commit", "_write_rules", "_rules", "_remove_unused")
            ),
            "orchestrator/agent/reconciler.py": ("Reconciler.ensure_rules",),
            "orchestrator/edge/port_mappings.py": ("PortMappings._confirm",),
        },
        ("tests/unit/agent/test_list_filters.py", "tests/unit/edge/test_port_mappings.py"),
    ),
    "boot-isolation": Group({"orchestrator/daemons/isolation.py": ()}, ("tests/unit/egress/test_boot_isolation.py",)),
    "privileges": Group(
        {
            "dataplane/host/hooks.py": ("run_hook", "_require_roots_own", "_identity", "_run"),
            "dataplane/host/programs.py": ("start_as",),
            "dataplane/host/capabilities.py": ("read", "write", "drop_all_but", "raised", "_mask", "_check"),
            "orchestrator/process/hardening.py": ("harden", "_prctl"),
        },
        ("tests/unit/dataplane/test_privilege_drop.py",),
        sandbox=True,
    ),
    "enrolment": Group(
        {
            "orchestrator/kube/enrolment/enroller.py": (
                "validate_request",
                "Request.has_condition",
                "Approver._pending",
                "Approver._process",
                "Approver._is_superseded",
                "Approver._set_condition",
                "Enroller",
            ),
            "orchestrator/kube/enrolment/secrets.py": (
                "Layout",
                *(f"KeptSecret.{name}" for name in ("read", "versions", "restore", "update", "_write")),
            ),
        },
        ("tests/unit/cli/test_enroller_rules.py",),
    ),
    "etcd-rights": Group(
        {
            "orchestrator/store/auth.py": (
                *("prefix_range", "orchestrator", "agent", "operator", "principal_of"),
                *("plan_steps", "_role_steps", "_user_steps"),
            ),
            "orchestrator/store/etcd/auth.py": ("_send", "EtcdAuth.ensure_users"),
            "orchestrator/site/etcd/users.py": ("_reject_lockout",),
            "orchestrator/site/join/access.py": (
                *(f"EtcdAccess.{name}" for name in ("_connected", "users", "grant", "add_users", "set_cluster_users")),
                *("EtcdAccess.revoke", "EtcdAccess.delete_users", "principal_for", "revocation"),
            ),
        },
        ("tests/unit/site/test_etcd_rights.py", "tests/unit/store/test_first_access.py"),
    ),
    "joining": Group(
        {
            "orchestrator/site/join/admission.py": (
                *("Admission._answer", "Admission._process", "Admission._authority"),
                *("_deny_stranger", "_names_in_use"),
            ),
            "orchestrator/site/join/cluster_admission.py": (),
            "orchestrator/site/join/protocol.py": ("read_key", "read_csr"),
            "orchestrator/site/join/client.py": ("JoinClient.fetch_ca",),
            "orchestrator/site/join/endpoint.py": ("Endpoint._within_limits", "source_of"),
        },
        ("tests/unit/site/test_join_steps.py",),
    ),
    "signing": Group(
        {
            "orchestrator/pki/authority.py": tuple(
                f"Authority.{name}" for name in ("certify", "_end_of", "sign", "renew", "_sign")
            ),
            "orchestrator/pki/extension.py": ("current_login", "longer_ca"),
            "orchestrator/pki/keys.py": ("check_pair",),
            "orchestrator/pki/folder.py": ("Folder.issue", "Folder._write", "_names_a_member"),
            "orchestrator/pki/crl.py": ("update_crl", "newest"),
            "orchestrator/site/renewal.py": ("outdated_copies",),
        },
        ("tests/unit/pki/test_signing.py",),
        sandbox=True,
    ),
    "refused-rules": Group(
        {
            "orchestrator/agent/rules/isolation.py": (
                *(
                    f"RuleIsolation.{name}"
                    for name in ("_load", "_leave_out", "_write", "_trial", "_in_force", "_fail")
                ),
                "_without",
            ),
            "orchestrator/edge/mapping_rules.py": ("MappingRules.requests", "MappingRules.render"),
        },
        ("tests/unit/agent/test_refused_rules.py",),
    ),
    "limits": Group(
        {
            "orchestrator/monitor/clients/controller.py": tuple(
                f"ClientGuard.{name}" for name in ("prepare", "enforces", "_load", "_ensure", "_rules", "close")
            ),
            "orchestrator/egress/limits.py": ("TenantLimits._limits",),
        },
        ("tests/unit/agent/test_limit_steps.py",),
    ),
    "tenant-removal": Group(
        {
            "orchestrator/egress/removal.py": (),
            "orchestrator/egress/requests.py": (),
            "orchestrator/egress/flows.py": ("Ledger.__init__", "Ledger.admitted", "_same", "_without"),
            "orchestrator/egress/reload.py": ("AttachmentReloader._attachments",),
        },
        ("tests/unit/egress/test_filter_removal.py", "tests/unit/egress/test_egress_flows.py"),
    ),
    "filter-inputs": Group(
        {
            "orchestrator/edge/tunnel_filter.py": ("EdgeTunnelFilter.desired_state", "EdgeTunnelFilter._rules"),
            "orchestrator/edge/closed.py": ("ClosedPrefixes.desired_state",),
            "orchestrator/gateway/tunnel_filter.py": (
                "GatewayTunnelFilter.desired_state",
                "GatewayTunnelFilter._rulesets",
            ),
            "orchestrator/gateway/backend_names.py": ("AddressGuard", "_reserved", "target_refusal"),
            "fsm/targets.py": ("permits",),
        },
        ("tests/unit/agent/test_filter_inputs.py", "tests/unit/fsm/test_targets.py"),
    ),
    "host-firewall": Group(
        {
            "dataplane/firewall/host_firewall.py": (
                *("add", "_add", "_insert", "_edit_file", "restore"),
                *("remove_added", "close", "_remove", "reopen"),
            ),
            "orchestrator/site/setup/firewall_rules.py": ("check_firewall",),
        },
        ("tests/unit/site/test_firewall_steps.py",),
        sandbox=True,
    ),
    "firewalld": Group(
        {"dataplane/firewall/firewalld.py": ("reload", "_repairs")},
        ("tests/unit/site/test_firewall_steps.py",),
        sandbox=True,
    ),
    "key-files": Group(
        {
            "orchestrator/store/secret_files.py": ("read_secret", "_is_group_secret"),
            "dataplane/wireguard/keys.py": ("_check_permissions",),
            "orchestrator/site/install.py": ("_has_wrong_owner", "_user"),
            "orchestrator/site/receivers.py": ("write_secret", "_owner"),
        },
        ("tests/unit/site/test_key_files.py", "tests/contract/security/test_secret_files.py"),
        sandbox=True,
    ),
    "revocation": Group(
        {
            "orchestrator/site/setup/revocation.py": (
                *("_GatewayRemoval.revoke", "_GatewayRemoval.revoke_node", "remove_cluster"),
            ),
            "orchestrator/site/setup/tokens.py": ("create_token", "revoke_token"),
        },
        ("tests/unit/site/test_revocation_steps.py",),
        sandbox=True,
    ),
    "page": Group(
        {
            "orchestrator/daemons/page_switch.py": ("PageSwitch._read", "PageSwitch._apply", "PageSwitch.close"),
            "orchestrator/status/page.py": ("LivePage._is_allowed_host",),
        },
        ("tests/unit/cli/test_page_switch.py",),
    ),
    "page-file": Group(
        {"orchestrator/cli/page.py": ("_apply_settings",)}, ("tests/unit/cli/test_page_switch.py",), sandbox=True
    ),
    "records": Group(
        {"orchestrator/store/schema/admission.py": ("admit", "admit_as", "_fields_from_key", "_validate")},
        ("tests/unit/store/test_admission.py",),
    ),
    "client-options": Group(
        {"orchestrator/expose/client_options.py": ("_AllowList.sources", "ClientOptions.applied", "_allow_list")},
        ("tests/unit/expose/test_client_options.py",),
    ),
    "cleanup": Group(
        {"orchestrator/daemons/cleanup.py": ("_clean",)}, ("tests/unit/agent/test_cleanup_steps.py",), sandbox=True
    ),
    "ports": Group(
        {
            "orchestrator/kube/services/port_claims.py": (),
            "orchestrator/edge/port_mappings.py": ("PortMappings._usable", "_is_reachable"),
            "dataplane/host/sockets.py": ("ports_in_use",),
        },
        (
            "tests/unit/leader/test_port_claims.py",
            "tests/unit/edge/test_port_mappings.py",
            "tests/unit/edge/test_edge_guards.py",
        ),
    ),
    "deletion": Group({"orchestrator/leader/intent.py": ()}, ("tests/unit/leader/test_intent_writes.py",)),
    "expose": Group(
        {
            "orchestrator/expose/removal.py": ("_delete", "await_removal", "open_ports", "RemovalRequest", "by_name"),
            "orchestrator/expose/closing.py": ("unconfirmed_reasons",),
        },
        ("tests/unit/expose/test_expose_guards.py",),
    ),
    "restore": Group(
        {
            "orchestrator/site/setup/restore.py": ("restore_server", "_require_no_site"),
            "orchestrator/site/backup/restore.py": ("next_step", "require_finished"),
        },
        ("tests/unit/site/test_restore_steps.py",),
    ),
    "etcd-move": Group(
        {
            "orchestrator/site/upgrade/etcd_move.py": (),
            "orchestrator/site/etcd/restore.py": ("restore", "hand_over", "flush"),
        },
        ("tests/unit/destructive/test_etcd_move.py",),
        sandbox=True,
    ),
    "etcd-plan": Group(
        {"orchestrator/site/upgrade/etcd_plan.py": ()}, ("tests/unit/destructive/test_etcd_plan.py",), sandbox=True
    ),
    "upgrade": Group(
        {
            "orchestrator/site/upgrade/workflow.py": ("upgrade_host", "run_steps", "_resume", "_plan"),
            "orchestrator/site/upgrade/builds.py": ("installed", "is_unpacked", "build_of", "activate", "prune"),
        },
        ("tests/unit/destructive/test_upgrade_steps.py",),
        sandbox=True,
    ),
    "takeover": Group(
        {
            "orchestrator/site/servers/recovery.py": (),
            "orchestrator/site/servers/emptied.py": (),
            "orchestrator/site/servers/takeover.py": ("rebuild_member", "adopt_cluster"),
            "orchestrator/site/servers/local.py": ("has_member_data", "set_data_aside", "restart_as_new_member"),
            "orchestrator/site/etcd/data_dir.py": ("scratch_dir", "previous_dir", "restored_dir", "is_prepared"),
        },
        ("tests/unit/destructive/test_takeover.py", "tests/unit/destructive/test_server_removal.py"),
        sandbox=True,
    ),
    "server-removal": Group(
        {
            "orchestrator/site/servers/removal.py": (
                *("remove_servers", "_require_known", "_secure_quorum", "_require_last_survivor", "_remove_members"),
                "forget_daemons",
            )
        },
        ("tests/unit/destructive/test_server_removal.py",),
        sandbox=True,
    ),
    "follower": Group(
        {
            "orchestrator/site/servers/follower.py": tuple(
                f"Follower.{name}" for name in ("_run_pass", "_is_listed", "_end_revoked_connections", "_become_single")
            ),
            "orchestrator/site/servers/members.py": (),
        },
        ("tests/unit/destructive/test_follower.py",),
        sandbox=True,
    ),
    "reset": Group(
        {
            "orchestrator/site/setup/reset.py": ("reset_host", "_stop", "_delete"),
            "orchestrator/site/install.py": ("uninstall",),
            "orchestrator/site/systemd.py": ("_is_managed", "remove_units"),
        },
        ("tests/unit/destructive/test_reset.py",),
        sandbox=True,
    ),
    "etcd-restarts": Group(
        {
            "orchestrator/site/etcd/members.py": ("check_restart", "non_voters", "_step"),
            "orchestrator/site/etcd/lockout.py": ("_update_member",),
            "orchestrator/site/etcd/ca_reload.py": ("reload_ca", "take_turn"),
            "orchestrator/site/servers/invitation.py": ("_prepare", "_check_etcd"),
        },
        ("tests/unit/destructive/test_etcd_restarts.py",),
        sandbox=True,
    ),
    "first-start": Group(
        {
            "orchestrator/daemons/etcd_first_start.py": ("FirstStart._cluster_settings", "FirstStart._has_lost_data"),
            "orchestrator/site/etcd/data_dir.py": ("set_remains_aside",),
        },
        ("tests/unit/destructive/test_first_start.py", "tests/contract/site/test_damage.py"),
        sandbox=True,
    ),
    "uninstall": Group(
        {
            "orchestrator/kube/uninstall.py": (
                "Uninstall.stop",
                "Uninstall._cleaned",
                "Uninstall._remove",
                "Uninstall._until_gone",
                "Uninstall._end_pods",
                "Uninstall._delete",
                "Uninstall._until",
                "Detacher._for_object",
            ),
            "orchestrator/daemons/pod_cleanup.py": ("purge", "remove_all"),
        },
        ("tests/unit/destructive/test_uninstall.py",),
        sandbox=True,
    ),
    "overwrites": Group(
        {
            "orchestrator/site/backup/restore.py": ("load_etcd", "load_keys"),
            "orchestrator/site/shared/secret_files.py": ("Inbox.take",),
            "orchestrator/leader/transactions.py": ("operations", "_ends_history"),
            "orchestrator/dns/machines.py": ("Publisher._as_leader",),
            "orchestrator/migrations/store.py": ("Migrator._commit",),
            "dataplane/sync/log_files.py": ("remove_log",),
        },
        ("tests/unit/destructive/test_overwrites.py",),
        sandbox=True,
    ),
    "upgrade-turn": Group(
        {
            "orchestrator/site/upgrade/baseline.py": (),
            "orchestrator/site/upgrade/turn.py": ("_harm", "Turn.wait", "Turn.begin_step"),
        },
        ("tests/unit/destructive/test_upgrade_turn.py", "tests/unit/site/test_upgrade_faults.py"),
        sandbox=True,
    ),
    "shared-files": Group(
        {
            "orchestrator/site/shared/conflicts.py": ("settle",),
            "orchestrator/site/shared/folders.py": ("SharedFolder.put", "SharedFolder.update", "_check_removals"),
            "orchestrator/site/shared/history.py": ("merged", "_side"),
            "orchestrator/site/shared/replicator.py": ("Replicator.fetch", "Replicator._swap"),
            "orchestrator/site/shared/service.py": ("disable",),
            "orchestrator/site/shared/transaction.py": ("_Session._undo",),
        },
        ("tests/unit/destructive/test_shared_files.py", "tests/migrations/test_shared_formats.py"),
        sandbox=True,
    ),
    "installed-files": Group(
        {"orchestrator/site/install.py": ("digest", "plan_change", "apply_change")},
        (
            "tests/unit/site/test_site.py",
            "tests/unit/site/test_key_files.py",
            "tests/unit/destructive/test_overwrites.py",
        ),
        sandbox=True,
    ),
    "backup-file": Group(
        {
            "orchestrator/cli/backup.py": ("backup", "_protect_output", "_save", "_check_destination"),
            "orchestrator/site/backup/create.py": ("backup_of", "require_supported", "checked_archive", "_open"),
        },
        ("tests/unit/destructive/test_backup_files.py",),
        sandbox=True,
    ),
    "restored-files": Group(
        {
            "orchestrator/site/backup/restore.py": ("write_files",),
            "orchestrator/site/backup/owners.py": (),
            "orchestrator/site/backup/host_files.py": ("collect", "restore"),
            "orchestrator/site/setup/restore.py": ("_write_files",),
        },
        ("tests/unit/destructive/test_restored_files.py",),
        sandbox=True,
    ),
    "new-keys": Group(
        {"orchestrator/site/backup/new_keys.py": ("with_new_keys", "_installed_copies", "without_peers")},
        ("tests/unit/destructive/test_replaced_keys.py",),
    ),
    "lock-out": Group(
        {"orchestrator/site/etcd/lockout.py": ("lock_out", "_update_servers", "_check_members")},
        ("tests/unit/destructive/test_lock_out.py",),
        sandbox=True,
    ),
    "gateway-removal": Group(
        {"orchestrator/site/setup/revocation.py": (*("remove_gateway", "_GatewayRemoval._cut_off", "_forget_bundle"),)},
        ("tests/unit/site/test_revocation_steps.py",),
        sandbox=True,
    ),
    "ufw-move": Group(
        {"dataplane/firewall/host_firewall.py": ("move_behind_ufw_rules",)},
        ("tests/unit/site/test_firewall_steps.py",),
        sandbox=True,
    ),
    "pod-files": Group(
        {
            "orchestrator/daemons/pod_prepare.py": (),
            "orchestrator/migrations/pod_keys.py": (),
            "orchestrator/daemons/pod.py": ("_refuse_host_agent", "_write_config", "_was_removed"),
            "orchestrator/daemons/container.py": ("own_host",),
        },
        ("tests/unit/destructive/test_pod_files.py",),
        sandbox=True,
    ),
    "pass-order": Group(
        {
            "orchestrator/agent/runtime.py": ("AgentRuntime.reconcile", "AgentRuntime._converge"),
            "orchestrator/gateway/controller.py": ("GatewayPoolController.prepare",),
            "orchestrator/agent/reconciler.py": ("Reconciler._ops", "_is_premature"),
        },
        ("tests/unit/agent/test_pass_order.py",),
    ),
    "kernel-diff": Group(
        {"dataplane/diff.py": ("diff", "_address_ops", "_route_ops")}, ("tests/unit/dataplane/test_diff.py",)
    ),
    "file-modes": Group(
        {
            "dataplane/host/atomic_file.py": ("_write",),
            "dataplane/wireguard/keys.py": ("ensure_private_key",),
            "orchestrator/process/admin.py": ("AdminServer.start",),
            "orchestrator/process/hardening.py": ("make_folder",),
            "orchestrator/site/setup/server.py": ("prepare_folders",),
        },
        ("tests/unit/site/test_key_files.py", "tests/unit/dataplane/test_atomic_file.py"),
        sandbox=True,
    ),
    "drop-ins": Group(
        {
            "orchestrator/process/network_managers.py": ("remove_drop_ins", "_is_ours", "_write"),
            "orchestrator/site/etcd/alias.py": ("exists", "remove"),
            "orchestrator/site/systemd.py": ("separate_orchestrator",),
        },
        ("tests/unit/destructive/test_drop_ins.py",),
        sandbox=True,
    ),
    "finalizers": Group(
        {
            "orchestrator/kube/status/patches.py": ("_finalizer", "_is_finalised", "_was_deleted"),
            "orchestrator/kube/metallb/ownership.py": ("is_managed",),
            "orchestrator/kube/uninstall.py": ("revoke_orchestrators",),
        },
        ("tests/unit/kube/test_patches.py", "tests/unit/destructive/test_uninstall.py"),
    ),
    "pruning": Group(
        {
            "orchestrator/leader/housekeeping.py": ("Housekeeping._prune",),
            "orchestrator/leader/claims.py": ("end_released_claims", "expire_claims", "release_claim"),
            "orchestrator/dns/providers/hosted.py": ("HostedClient.converge",),
            "dataplane/sync/log_files.py": ("LogWriter._make_room",),
        },
        ("tests/unit/destructive/test_pruning.py",),
        sandbox=True,
    ),
    "orphans": Group(
        {
            "orchestrator/edge/orphans.py": ("PoolRemover.on_key_deleted", "_has_ended", "OrphanDetector.find"),
            "orchestrator/gateway/orphans.py": (),
        },
        ("tests/unit/edge/test_orphan_choice.py",),
    ),
    "allowed-ips": Group(
        {
            "orchestrator/edge/steering.py": tuple(
                f"Steering.{name}" for name in ("fail_over", "_switch", "park", "_revoke", "_revoke_on")
            )
        },
        ("tests/unit/edge/test_allowed_ips.py",),
    ),
    "grants": Group(
        {
            "orchestrator/edge/steering.py": tuple(
                f"Steering.{name}" for name in ("sync_allowed_ips", "_grant", "_replace_cover")
            )
        },
        ("tests/unit/edge/test_allowed_ips.py",),
    ),
    "stale-flows": Group(
        {
            "dataplane/conntrack/stale.py": (
                "delete_outdated",
                "delete_untranslated",
                "delete_unanswered",
                "_target",
                "matching_rule",
            ),
            "dataplane/conntrack/pods.py": ("delete_stale", "_outbound"),
        },
        ("tests/unit/dataplane/test_stale_flows.py",),
    ),
    "evictions": Group(
        {
            "dataplane/conntrack/census.py": ("PoolFlows.evict", "PoolFlows.delete_unanswered"),
            "dataplane/sync/translations.py": ("delete_translations", "_deletion"),
            "dataplane/conntrack/stale.py": ("delete_mistranslated",),
        },
        ("tests/unit/dataplane/test_evictions.py",),
    ),
    "cleared-tables": Group(
        {"dataplane/nft/owned.py": ("_cleared",)}, ("tests/unit/dataplane/test_cleared_tables.py",)
    ),
    "table-deletion": Group(
        {"dataplane/nft/program.py": ("load",), "dataplane/nft/inventory.py": ("delete",)},
        ("tests/unit/dataplane/test_table_deletion.py",),
    ),
    "bird-files": Group(
        {"birdctl/apply.py": ("Applier.configure", "Applier._reload", "Applier._restore")},
        ("tests/unit/birdctl/test_files.py",),
        sandbox=True,
    ),
    "leftovers": Group(
        {"orchestrator/kube/status/leftovers.py": ("removal_patch", "_omitted_fields", "_without_conditions")},
        ("tests/unit/kube/test_leftovers.py",),
    ),
    "unexpose": Group(
        {"orchestrator/expose/removal.py": ("delete_manifests", "remove_source")},
        ("tests/unit/destructive/test_unexpose.py",),
        sandbox=True,
    ),
    "edge-removal": Group(
        {"orchestrator/site/servers/edges.py": ("remove_edges",)},
        ("tests/unit/destructive/test_unexpose.py",),
        sandbox=True,
    ),
    "dns-deletion": Group(
        {
            "orchestrator/dns/rfc2136.py": ("NameServer.converge", "NameServer.swap"),
            "orchestrator/dns/providers/cloudflare.py": ("Cloudflare._delete", "Cloudflare._repair"),
            "orchestrator/dns/providers/hook.py": ("Hook._delete",),
        },
        ("tests/unit/destructive/test_dns_deletion.py",),
    ),
    "manifest-files": Group(
        {
            "orchestrator/expose/folder.py": (
                "Folder.manifest",
                "Folder.without",
                "Folder.delete_all",
                "Folder.replace_all",
                "Folder._write",
                "_put",
            )
        },
        ("tests/unit/destructive/test_manifest_files.py",),
        sandbox=True,
    ),
    "dns-records": Group({"fsm/health/servers.py": ("next_records",)}, ("tests/unit/fsm/test_servers.py",)),
    "clones": Group(
        {
            "orchestrator/store/session/duplicates.py": ("is_renewed", "wait_until_free"),
            "orchestrator/daemons/duplicates.py": ("run_unless_duplicate", "_is_duplicate", "_remove_tunnels"),
        },
        ("tests/unit/agent/test_duplicates.py",),
    ),
    "policy": Group(
        {"fsm/egress/table.py": (), "fsm/egress/failover.py": (), "fsm/egress/core.py": (), "fsm/egress/view.py": ()},
        (
            "tests/unit/fsm/test_policy_table.py",
            "tests/unit/fsm/test_policy_reconcile.py",
            "tests/unit/fsm/test_policy_paths.py",
            "tests/unit/leader/test_egress_recovery.py",
        ),
    ),
    "servers": Group(
        {f"fsm/server/{name}.py": () for name in ("table", "core", "listing", "history")},
        ("tests/unit/fsm/test_server_machine.py",),
    ),
    "placement": Group(
        {f"fsm/pool/{name}.py": () for name in ("homes", "placement")}, ("tests/unit/fsm/test_pool_homes.py",)
    ),
    "timers": Group(
        {"fsm/hold_down.py": (), "orchestrator/tasks/periodic.py": ()},
        ("tests/unit/fsm/test_hold_down.py", "tests/unit/agent/test_periodic.py"),
    ),
    "verdicts": Group(
        {
            "orchestrator/status/verdict.py": (),
            "orchestrator/status/reasons.py": (),
            "orchestrator/status/optional.py": (),
            "orchestrator/status/host_reasons.py": (),
            "fsm/health/availability.py": (),
            "fsm/health/served.py": (),
        },
        (
            "tests/unit/status/test_verdict_rules.py",
            "tests/unit/status/test_verdict_causes.py",
            "tests/unit/status/test_verdict_exceptions.py",
            "tests/unit/status/test_incidents.py",
            "tests/unit/status/test_server_states.py",
            "tests/unit/fsm/test_availability.py",
        ),
    ),
}
