"""Released names of the PKI modules and of the setup commands."""

_KEYS, _AUTHORITY, _FOLDER = (f"orchestrator.pki.{name}" for name in ("keys", "authority", "folder"))


def _now_in(module: str, names: str) -> dict[str, str]:
    return {name: f"{module}:{name}" for name in names.split()}


NAMES: dict[str, dict[str, str]] = {
    "orchestrator.cli.pki": {"telling": "orchestrator.site.errors:folder_errors"},
    "orchestrator.kube.identity": {
        **_now_in("orchestrator._compat.pki", "Authority"),
        **_now_in(_AUTHORITY, "CLOCKS_DIFFER LIFETIME"),
        **_now_in(_KEYS, "MAX_COMMON_NAME asked_by is_due new_key request_for"),
    },
    "orchestrator.site.renewal": _now_in(_FOLDER, "renew_folder"),
    "orchestrator.store.certificates": {
        **_now_in(_AUTHORITY, "Authority CA CLOCKS_DIFFER SIGNS SPEAKS"),
        **_now_in(_FOLDER, "Folder Issued"),
        **_now_in(_KEYS, "MEMBER check_pair end_of is_member"),
    },
}
