"""Released names of the PKI modules and of the setup commands."""

_KEYS, _AUTHORITY, _FOLDER = (f"orchestrator.pki.{name}" for name in ("keys", "authority", "folder"))
_ADAPTERS, _SITE = "orchestrator._compat.setup", "orchestrator.site"


def _now_in(module: str, names: str) -> dict[str, str]:
    return {name: f"{module}:{name}" for name in names.split()}


_ETCD_STEPS = {
    **_now_in(_ADAPTERS, "await_member check_restart listening"),
    **_now_in(f"{_SITE}.etcd.members", "ANSWER_S"),
    "CLIENTS": f"{_SITE}.etcd.settings:CLIENT_PORT",
    "PEERS": f"{_SITE}.etcd.settings:PEER_PORT",
}

MODULES = {
    "orchestrator.cli.etcd_site": "orchestrator._compat.etcd_site",
    "orchestrator.cli.expose.folder": "orchestrator._compat.expose_folder",
}

NAMES: dict[str, dict[str, str]] = {
    "orchestrator._compat.etcd_site": {
        **_ETCD_STEPS,
        **_now_in(_ADAPTERS, "issue_certificates update_cluster"),
        **_now_in(f"{_SITE}.etcd.members", "RETRY_S START_WITHIN_S WAITING_WITHIN_S"),
    },
    "orchestrator._compat.expose_folder": _now_in(f"{_SITE}.expose.folder", "HEADER locate locked"),
    "orchestrator.cli.etcd": _now_in(_ADAPTERS, "bootstrap"),
    "orchestrator.cli.gateway_remove": _now_in(f"{_SITE}.setup.revocation", "POLL_S"),
    "orchestrator.cli.host_setup": {
        **_now_in(_ADAPTERS, "check_firewall"),
        **_now_in(f"{_SITE}.server", "DISTRIBUTE_MANIFESTS"),
        **_now_in(f"{_SITE}.setup.host", "exclusive host_name require_server require_unconfigured today unicast"),
    },
    "orchestrator.cli.init": _now_in(f"{_SITE}.setup.server", "GATEWAY_PORTS"),
    "orchestrator.cli.reset": _now_in(f"{_SITE}.setup.reset", "STATE"),
    "orchestrator.cli.site": _now_in(_ADAPTERS, "AGENTS generate update_etcd"),
    "orchestrator.cli.site_join": {
        **_ETCD_STEPS,
        **_now_in(_ADAPTERS, "failures install_and_start install_files start_units wait_until_healthy"),
        **_now_in(f"{_SITE}.setup.bundle", "read_machine"),
        **_now_in(f"{_SITE}.setup.bundle", "AGAIN_S QUIET_S WELL_WITHIN_S"),
        "START_S": f"{_SITE}.systemd:TIMEOUT_S",
    },
    "orchestrator.cli.store": _now_in(f"{_SITE}.etcd.generation", "OBEYED_WITHIN_S POLL_S WAIT_S"),
    "orchestrator.cli.token": _now_in(f"{_SITE}.setup.host", "ca_pin"),
    "orchestrator.cli.pki": {"telling": "orchestrator.site.errors:folder_errors"},
    "orchestrator.kube.identity": {
        **_now_in("orchestrator._compat.pki", "Authority"),
        **_now_in(_AUTHORITY, "CLOCKS_DIFFER LIFETIME"),
        **_now_in(_KEYS, "MAX_COMMON_NAME asked_by is_due new_key request_for"),
    },
    "orchestrator.site.firewall": _now_in("orchestrator._compat.firewall", "boot_unit"),
    "orchestrator.site.generate": _now_in(f"{_SITE}.etcd.state", "check_members"),
    "orchestrator.site.preflight": {"ETCD_DATA": "DATA_DIR"},
    "orchestrator.store.certificates": {
        **_now_in(_AUTHORITY, "Authority CA CLOCKS_DIFFER SIGNS SPEAKS"),
        **_now_in(_FOLDER, "Folder Issued"),
        **_now_in(_KEYS, "MEMBER check_pair end_of is_member"),
    },
}
