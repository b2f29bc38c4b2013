"""Defines the host bundle, the file of names, addresses, certificates and manifests that `bgplb site join` installs.

It contains no paths, owners or file modes. This module derives them, so a tampered bundle cannot write elsewhere.
"""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, Self

import yaml
from pydantic import Field, model_validator

from orchestrator.config.node_agent import Lan
from orchestrator.config.problems import refuse, setting
from orchestrator.config.sections import NODE_NAME, NODE_NAME_RULE, Section
from orchestrator.site.description import Decider, Name
from orchestrator.site.etcd.settings import MemberOptions, etcd_section, member_environment, member_name
from orchestrator.store.auth import OWN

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
OWN_DIRECTORY = "bgplb-orchestrator"
"""The orchestrator's folder in /run and /var/lib on a host where an agent has the default one."""
PEM = "PEM-encoded text"
HEAD = """\
# {name}, a machine of a site. There, as root: bgplb site join FILE
# It holds keys: who has read it can be {name}. Remove it when the machine has joined.
"""
RETAINED_FILE = ".skipped-by-site-apply.yaml"
"""Lists the objects in skipped files of the site's manifest folder. It is hidden, so the orchestrator skips it too."""
MANIFEST_NAME = rf"^([A-Za-z0-9_][-A-Za-z0-9_.]{{0,200}}\.(ya?ml|json)|{re.escape(RETAINED_FILE)})$"
ManifestName = Annotated[str, Field(pattern=MANIFEST_NAME)]


class Pair(Section):
    """A certificate and its key."""

    cert: str = setting(..., "The certificate", allowed=PEM)
    key: str = setting(..., "Its key", allowed=PEM)


class Person(Pair):
    """An operator's name and client certificate."""

    name: Name = setting(..., "Operator name", allowed="a name")


class AgentLogin(Pair):
    """The role and client certificate of an agent that shares an orchestrator's host."""

    role: Literal["edge-agent", "node-agent"] = setting(..., "The agent", allowed="edge-agent or node-agent")


class Machine(Section):
    """A host bundle: everything that one host needs to join the site."""

    schema_number: Literal[1] = setting(
        ...,
        "Bundle format version",
        allowed="1; another version of bgplb made this file: install the same one here",
        alias="schema",
    )
    name: str = setting(..., "Name of the machine", allowed=NODE_NAME_RULE, pattern=NODE_NAME, max_length=63)
    role: Role = setting(..., "Daemon that the host runs", allowed="orchestrator, edge-agent or node-agent")
    orchestrators: Annotated[tuple[Decider, ...], Field(strict=False)] = setting(
        ..., "Hosts that run etcd", allowed="a list of machines with name and address", min_length=1
    )
    ca: str = setting(..., "The site's CA certificate", allowed=PEM)
    login: Pair = setting(..., "The daemon's etcd client certificate", allowed="a mapping with cert and key")
    member: Pair | None = setting(None, "The etcd member's certificate", allowed="a mapping with cert and key")
    etcd: MemberOptions | None = setting(None, "How the etcd member starts", allowed="a mapping")
    operator: Person | None = setting(None, "Operator credentials", allowed="a mapping with name, cert and key")
    agent: AgentLogin | None = setting(None, "An agent on the same host", allowed="a mapping with role, cert and key")
    lan: Lan | None = setting(None, "A gateway's cluster LAN", allowed="a mapping with at least address")
    manifests: dict[ManifestName, str] = setting(
        {}, "Manifests, by file name", allowed="names such as web.yaml, without a folder, each with a text"
    )
    kubernetes: bool = setting(False, "The orchestrators run in a cluster instead", allowed="true or false")

    @model_validator(mode="after")
    def _check_role_fields(self) -> Self:
        is_orchestrator, is_gateway = self.role == "orchestrator", "node-agent" in self.roles
        wanted = {"member": is_orchestrator, "lan": is_gateway}
        errors = [
            (field, f"{'given' if needed else 'left out'} where role is {self.role}")
            for field, needed in wanted.items()
            if (getattr(self, field) is not None) != needed
        ]
        if not is_orchestrator:
            errors += [
                (each, f"left out where role is {self.role}")
                for each in ("operator", "manifests", "agent", "kubernetes")
                if getattr(self, each)
            ]
        elif self.name not in {each.name for each in self.orchestrators}:
            errors.append(("name", "one of the orchestrators"))
        refuse(errors)
        return self

    @property
    def user(self) -> str:
        """The etcd user name of this host's daemon."""
        return self.user_for(self.role)

    def user_for(self, role: Role) -> str:
        """Return the etcd user name of this host's daemon in `role`."""
        return f"{OWN}{USERS[role]}-{self.name}"

    @property
    def roles(self) -> tuple[Role, ...]:
        """The daemons that the host runs."""
        own = () if self.kubernetes else (self.role,)
        return own if self.agent is None else (*own, self.agent.role)

    @property
    def units(self) -> dict[str, str]:
        """The host's systemd units in starting order, mapped to the package that provides them."""
        etcd = {"etcd": UNITS["orchestrator"]["etcd"]} if self.kubernetes else {}
        return etcd | {unit: package for role in self.roles for unit, package in UNITS[role].items()}

    @property
    def address(self) -> str | None:
        """The IP address that must be configured on this host, or None for an edge, which may be behind NAT."""
        own = {each.name: each.address for each in self.orchestrators} if self.role == "orchestrator" else {}
        return own.get(self.name, self.lan.address if self.lan is not None else None)

    def pairs(self) -> Iterator[tuple[str, str, Pair]]:
        """Yield (bundle field, expected common name, certificate and key) for each non-CA certificate in the bundle."""
        yield "login", self.user, self.login
        if self.agent is not None:
            yield "agent", self.user_for(self.agent.role), self.agent
        if self.member is not None:
            yield "member", member_name(self.name), self.member
        if self.operator is not None:
            yield "operator", f"{OWN}operator-{self.operator.name}", self.operator

    def text(self) -> str:
        """Serialise the bundle as YAML."""
        fields = self.model_dump(mode="json", by_alias=True, exclude_defaults=True)
        return HEAD.format(name=self.name) + yaml.dump(fields, Dumper=_Readable, sort_keys=False, width=1000)


class _Readable(yaml.SafeDumper):
    """YAML dumper that writes multi-line strings as literal blocks."""


def _text(dumper: yaml.SafeDumper, text: str) -> yaml.ScalarNode:
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style="|" if "\n" in text else None)


_Readable.add_representer(str, _text)


class File(NamedTuple):
    """A file to install. `secret` gives it mode 0600; `unit` is the service to restart when it changes."""

    text: str
    owner: str = "root"
    secret: bool = False
    unit: str = ""


def files_of(machine: Machine, etc: Path) -> dict[str, File]:
    """Return the files to install for a bundle, by path relative to `etc`."""
    owners = {"login": "bgplb" if machine.role == "orchestrator" else "root", "member": "etcd"}
    found = {"ca.pem": File(machine.ca)}
    for field, name, pair in machine.pairs():
        found[f"{name}.pem"] = File(pair.cert)
        found[f"{name}.key"] = File(pair.key, owners.get(field, "root"), secret=True)
    if machine.role == "orchestrator":
        found["etcd.env"] = File(
            member_environment(machine.name, machine.orchestrators, etc, machine.etcd), unit="etcd"
        )
        found |= {f"{MANIFESTS}/{name}": File(text) for name, text in machine.manifests.items()}
    if machine.operator is not None:
        user = f"{OWN}operator-{machine.operator.name}"
        found["cli.yaml"] = File(as_yaml({"etcd": etcd_section(machine.orchestrators, etc, user, machine.name)}))
    for role in machine.roles:
        found[f"{role}.yaml"] = File(as_yaml(_configuration(machine, role, etc)), unit=f"bgplb-{role}")
    return found


def _configuration(machine: Machine, role: Role, etc: Path) -> dict[str, Any]:
    etcd = etcd_section(machine.orchestrators, etc, machine.user_for(role), machine.name)
    own: dict[str, Any] = {"name": machine.name, "etcd": etcd}
    if role == "node-agent" and machine.lan is not None:
        own["lan"] = machine.lan.model_dump(mode="json", exclude_defaults=True)
    if role == "orchestrator":
        own["manifests"] = str(etc / MANIFESTS)
        if machine.agent is not None:
            own |= {"run_dir": f"/run/{OWN_DIRECTORY}", "state_dir": f"/var/lib/{OWN_DIRECTORY}"}
    return own


def as_yaml(settings: Mapping[str, Any]) -> str:
    """Serialise settings as YAML, keeping the key order."""
    return yaml.safe_dump(settings, sort_keys=False, width=1000)
