"""Defines the host bundle, the file of names, addresses, certificates and manifests that `bgplb site join` installs.

It contains no paths, owners or file modes. This module derives them, so a tampered bundle cannot write elsewhere.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, Self

import yaml
from pydantic import Field, model_validator

from orchestrator.config.node_agent import Lan
from orchestrator.config.problems import raise_if_invalid, setting
from orchestrator.config.sections import NODE_NAME, NODE_NAME_RULE, Section
from orchestrator.config.servers import ListedServer
from orchestrator.site.description import ControlHost, Name, host_of, voters_for
from orchestrator.site.etcd.settings import (
    CRL_FILE,
    ENV_FILE,
    MemberOptions,
    endpoints_from,
    etcd_section,
    member_environment,
)
from orchestrator.store.auth import NAME_PREFIX
from orchestrator.store.known_members import member_name
lazy from orchestrator.pki.crl import as_der

Role = Literal["orchestrator", "edge-agent", "node-agent"]
USERS: Mapping[Role, str] = {"orchestrator": "orchestrator", "edge-agent": "edge", "node-agent": "node"}
"""The ROLE part of the etcd user name bgplb-ROLE-NAME."""
UNITS: Mapping[Role, Mapping[str, str]] = {
    "orchestrator": {"etcd": "etcd-server", "bgplb-orchestrator": "bgplb-orchestrator"},
    "edge-agent": {"bgplb-bird": "bgplb", "bgplb-edge-agent": "bgplb-edge"},
    "node-agent": {"bgplb-bird": "bgplb", "bgplb-node-agent": "bgplb-gateway"},
}
"""The systemd units of each role, mapped to the package that provides them."""
MANIFESTS = "manifests"
ORCHESTRATOR_DIRECTORY = "bgplb-orchestrator"
"""The orchestrator's folder in /run and /var/lib on a host where an agent has the default one."""
PEM = "PEM-encoded text"
HEADER = """\
# {name}, a machine of a site. There, as root: bgplb site join FILE
# It holds keys: who has read it can be {name}. Remove it when the machine has joined.
"""
RETAINED_FILE = ".skipped-by-site-apply.yaml"
"""Lists the objects in skipped files of the site's manifest folder. It is hidden, so the orchestrator skips it too."""
MANIFEST_NAME = rf"^([A-Za-z0-9_][-A-Za-z0-9_.]{{0,200}}\.(ya?ml|json)|{re.escape(RETAINED_FILE)})$"
ManifestName = Annotated[str, Field(pattern=MANIFEST_NAME)]


class KeyPair(Section):
    """A certificate and its key."""

    cert: str = setting(..., "The certificate", allowed=PEM)
    key: str = setting(..., "Its key", allowed=PEM)


class OperatorLogin(KeyPair):
    """An operator's name and client certificate."""

    name: Name = setting(..., "Operator name", allowed="a name")


class AgentLogin(KeyPair):
    """The role and client certificate of an agent that shares an orchestrator's host."""

    role: Literal["edge-agent", "node-agent"] = setting(..., "The agent", allowed="edge-agent or node-agent")


class HostBundle(Section):
    """A host bundle: everything that one host needs to join the site."""

    schema_number: Literal[1] = setting(
        ...,
        "Bundle format version",
        allowed="1; another version of bgplb made this file: install the same one here",
        alias="schema",
    )
    name: str = setting(..., "Name of the machine", allowed=NODE_NAME_RULE, pattern=NODE_NAME, max_length=63)
    role: Role = setting(..., "Daemon that the host runs", allowed="orchestrator, edge-agent or node-agent")
    orchestrators: Annotated[tuple[ControlHost, ...], Field(strict=False)] = setting(
        ..., "Hosts that run etcd", allowed="a list of machines with name and address", min_length=1
    )
    ca: str = setting(..., "The site's CA certificate", allowed=PEM)
    login: KeyPair = setting(..., "The daemon's etcd client certificate", allowed="a mapping with cert and key")
    member: KeyPair | None = setting(None, "The etcd member's certificate", allowed="a mapping with cert and key")
    etcd: MemberOptions | None = setting(None, "How the etcd member starts", allowed="a mapping")
    operator: OperatorLogin | None = setting(None, "Operator credentials", allowed="a mapping with name, cert and key")
    agent: AgentLogin | None = setting(None, "An agent on the same host", allowed="a mapping with role, cert and key")
    lan: Lan | None = setting(None, "A gateway's cluster LAN", allowed="a mapping with at least address")
    manifests: dict[ManifestName, str] = setting(
        {}, "Manifests, by file name", allowed="names such as web.yaml, without a folder, each with a text"
    )
    kubernetes: bool = setting(False, "The orchestrators run in a cluster instead", allowed="true or false")

    @model_validator(mode="after")
    def _check_role_fields(self) -> Self:
        is_orchestrator, is_gateway = self.role == "orchestrator", "node-agent" in self.roles
        required = {"member": is_orchestrator, "lan": is_gateway}
        errors = [
            (field, f"{'given' if needed else 'left out'} where role is {self.role}")
            for field, needed in required.items()
            if (getattr(self, field) is not None) != needed
        ]
        if not is_orchestrator:
            given = (field for field in ("operator", "manifests", "agent", "kubernetes") if getattr(self, field))
            errors += [(field, f"left out where role is {self.role}") for field in given]
        elif self.name not in {each.name for each in self.orchestrators}:
            errors.append(("name", "one of the orchestrators"))
        raise_if_invalid(errors)
        return self

    @property
    def user(self) -> str:
        """The etcd user name of this host's daemon."""
        return self.user_for(self.role)

    def user_for(self, role: Role) -> str:
        return f"{NAME_PREFIX}{USERS[role]}-{self.name}"

    @property
    def roles(self) -> tuple[Role, ...]:
        """The daemons that the host runs."""
        primary = () if self.kubernetes else (self.role,)
        return primary if self.agent is None else (*primary, self.agent.role)

    @property
    def units(self) -> dict[str, str]:
        """The host's systemd units in starting order, mapped to the package that provides them."""
        etcd = {"etcd": UNITS["orchestrator"]["etcd"]} if self.kubernetes else {}
        return etcd | {unit: package for role in self.roles for unit, package in UNITS[role].items()}

    @property
    def address(self) -> str | None:
        """The IP address that must be configured on this host, or None for an edge, which may be behind NAT."""
        addresses = {host.name: host.address for host in self.orchestrators} if self.role == "orchestrator" else {}
        return addresses.get(self.name, self.lan.address if self.lan is not None else None)

    def pairs(self) -> Iterator[tuple[str, str, KeyPair]]:
        """Yield (bundle field, expected common name, certificate and key) for each non-CA certificate in the bundle."""
        yield "login", self.user, self.login
        if self.agent is not None:
            yield "agent", self.user_for(self.agent.role), self.agent
        if self.member is not None:
            yield "member", member_name(self.name), self.member
        if self.operator is not None:
            yield "operator", f"{NAME_PREFIX}operator-{self.operator.name}", self.operator

    def text(self) -> str:
        fields = self.model_dump(mode="json", by_alias=True, exclude_defaults=True)
        return HEADER.format(name=self.name) + yaml.dump(fields, Dumper=_LiteralDumper, sort_keys=False, width=1000)


class _LiteralDumper(yaml.SafeDumper):
    """YAML dumper that writes multi-line strings as literal blocks."""


def _represent_str(dumper: yaml.SafeDumper, text: str) -> yaml.ScalarNode:
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style="|" if "\n" in text else None)


_LiteralDumper.add_representer(str, _represent_str)


class File(NamedTuple):
    """A file to install. `secret` gives it mode 0600; `unit` is the service to restart when it changes."""

    text: str
    owner: str = "root"
    secret: bool = False
    unit: str = ""
    der: bytes = b""
    """The binary form of a PEM `text`, for a reader that needs it."""

    @property
    def content(self) -> bytes:
        return self.der or self.text.encode()


def crl_file(pem: str) -> File:
    """Return etcd's revocation list. etcd needs no restart to read it, but only a restart ends open connections."""
    return File(pem, unit="etcd", der=as_der(pem))


def bundle_files(bundle: HostBundle, etc: Path, servers: Sequence[ListedServer] = ()) -> dict[str, File]:
    """Return the files to install for a bundle, by path relative to `etc`.

    `servers`, if the site has several, take the place of the bundle's orchestrators.
    """
    members = tuple(map(host_of, servers)) or bundle.orchestrators
    voters = voters_for(bundle.name, servers) or bundle.orchestrators
    owners = {"login": "bgplb" if bundle.role == "orchestrator" else "root", "member": "etcd"}
    files = {"ca.pem": File(bundle.ca, unit="etcd" if bundle.member else "")}  # etcd reads it only at its start
    for field, name, pair in bundle.pairs():
        files[f"{name}.pem"] = File(pair.cert)
        files[f"{name}.key"] = File(pair.key, owners.get(field, "root"), secret=True)
    if bundle.role == "orchestrator":
        if bundle.etcd is not None and bundle.etcd.crl:  # before the setting that names it
            files[CRL_FILE] = crl_file(bundle.etcd.crl)
        settings = member_environment(bundle.name, members, etc, bundle.etcd, wan=bool(servers))
        files[ENV_FILE] = File(settings, unit="etcd")
        files |= {f"{MANIFESTS}/{name}": File(text) for name, text in bundle.manifests.items()}
    if bundle.operator is not None:
        user = f"{NAME_PREFIX}operator-{bundle.operator.name}"
        files["cli.yaml"] = File(as_yaml({"etcd": etcd_section(voters, etc, user, bundle.name)}))
    for role in bundle.roles:
        config = _configuration(bundle.model_copy(update={"orchestrators": voters}), role, etc)
        if servers and role != "orchestrator":  # an agent is not restarted when a learner becomes a voter
            urls = endpoints_from(bundle.name, (*voters, *members))
            config["etcd"] |= {"endpoints": list(urls.values()), "discover": True}
        files[f"{role}.yaml"] = File(as_yaml(config), unit=f"bgplb-{role}")
    return files


def _configuration(bundle: HostBundle, role: Role, etc: Path) -> dict[str, Any]:
    etcd = etcd_section(bundle.orchestrators, etc, bundle.user_for(role), bundle.name)
    config: dict[str, Any] = {"name": bundle.name, "etcd": etcd}
    if role == "node-agent" and bundle.lan is not None:
        config["lan"] = bundle.lan.model_dump(mode="json", exclude_defaults=True)
    if role == "orchestrator":
        config["manifests"] = str(etc / MANIFESTS)
        if bundle.agent is not None:
            config |= {"run_dir": f"/run/{ORCHESTRATOR_DIRECTORY}", "state_dir": f"/var/lib/{ORCHESTRATOR_DIRECTORY}"}
    return config


def as_yaml(settings: Mapping[str, Any]) -> str:
    """Serialise settings as YAML, keeping the key order."""
    return yaml.safe_dump(settings, sort_keys=False, width=1000)
