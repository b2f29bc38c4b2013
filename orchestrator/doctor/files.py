"""Checks of configuration files, and of the certificates and keys they refer to."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from cryptography.x509 import load_pem_x509_certificate
from cryptography.x509.oid import NameOID

from fsm.problems import WarningKind
from orchestrator.config.cli import CliConfig
from orchestrator.config.files import load
from orchestrator.config.problems import ConfigError
from orchestrator.config.roles import MODELS
from orchestrator.config.sections import DaemonConfig, Etcd
from orchestrator.doctor.finding import Finding, fail, ok, skipped, warn
from orchestrator.process.certificates import expiry_warning, server_time
from orchestrator.process.renewal_state import RenewalState
from orchestrator.store.auth import NAME_PREFIX
from orchestrator.store.connect import as_daemon
from orchestrator.store.secret_files import SecretFileError
from orchestrator.store.validity import validity

Config = CliConfig | DaemonConfig
USERS = {"orchestrator": "orchestrator", "edge-agent": "edge", "node-agent": "node", "cli": "operator"}
"""The ROLE part of the etcd user name bgplb-ROLE-NAME."""


def read_configurations(folder: Path) -> tuple[dict[str, Config], list[Finding]]:
    """Load the configuration files in `folder`; return the valid ones by file stem, and a check result per file."""
    configs: dict[str, Config] = {}
    findings: list[Finding] = []
    for role, model in MODELS.items():
        path = folder / f"{role}.yaml"
        if not path.exists():
            continue
        try:
            configs[role] = load(path, model)
        except ConfigError as error:
            findings.append(fail("configuration", str(error), f"correct it, then: bgplb config check {role} {path}"))
        else:
            findings.append(ok("configuration", str(path)))
    return configs, findings


def check_login(role: str, config: Config, now_ms: int) -> Iterator[Finding]:
    """Check the etcd credentials of the program `role`, such as "node-agent": permissions, user name and expiry."""
    etcd = config.etcd
    if etcd.endpoints[0].startswith("http:"):
        text = f"{role} connects to etcd without TLS: anybody on the network path can move pools"
        yield warn("log-in", text, "give etcd certificates, and set https:// endpoints, ca, cert and key here")
        return
    try:
        with as_daemon(role, etcd):
            pass
    except SecretFileError as error:
        yield fail("log-in", f"{error.filename}: {error.reason}", error.fix or "recreate the file")
        return
    except PermissionError as error:
        yield skipped("log-in", f"{error.filename}: only {role} or root may read it", "run this as root")
        return
    except OSError as error:
        yield fail("log-in", f"{error.filename}: {error.strerror}", f"put it there, or change etcd in {role}.yaml")
        return
    if etcd.cert is not None and (error_text := RenewalState.read(etcd.cert.parent).error):
        warning = WarningKind.RENEWAL_FAILING.report(error=error_text)  # the daemons wait until it has lasted
        yield warn(warning.kind, warning.detail, warning.fix)
    yield from _check_expiry(etcd, now_ms)
    if etcd.cert is not None:
        yield from _check_user(role, config, etcd.cert)


def _check_expiry(etcd: Etcd, now_ms: int) -> Iterator[Finding]:
    here = datetime.fromtimestamp(now_ms / 1000, UTC)
    for path in (path for path in (etcd.ca, etcd.cert) if path is not None):
        now = here if path == etcd.ca else server_time(etcd, here)
        begin, end = validity(path, etcd, now)
        if now < begin:
            yield fail("certificates", f"{path} is not valid until {begin:%Y-%m-%d}", "check the system clock")
        elif warning := expiry_warning(path, etcd, now):
            yield (fail if end <= now else warn)("certificates", warning.detail, warning.fix)
        else:
            yield ok("certificates", f"{path} valid until {end:%Y-%m-%d}")


def _check_user(role: str, config: Config, cert: Path) -> Iterator[Finding]:
    """Check the certificate's common name, which etcd uses as the user name for access control."""
    common_names = load_pem_x509_certificate(cert.read_bytes()).subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    user = str(common_names[0].value) if common_names else ""
    expected = f"{NAME_PREFIX}{USERS[role]}-" + (str(config.name) if isinstance(config, DaemonConfig) else "")
    # A gateway that joined by token has "_" and a digest of its key after the name.
    matches = user.partition("_")[0] == expected if isinstance(config, DaemonConfig) else bool(user)
    if not matches:
        text = f"{cert} is for the user {user or '(none)'}, and {role} has to be {expected}"
        yield fail("log-in", text, f"issue one with the common name {expected}")
