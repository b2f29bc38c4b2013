"""The file dns.yaml: the names whose records follow the live servers, and the keys that may change them."""

import re
from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Literal, Self, get_args

import yaml
from pydantic import Field, ValidationError, field_validator, model_validator

from orchestrator.config.problems import ConfigError, Problem, problems_of, raise_if_invalid, ranged, setting
from orchestrator.config.sections import DNS_LABEL, NAME_RULE, IpAddress, Section
from orchestrator.intent.exposures import parse_port_list
from orchestrator.intent.fields import ENDPOINT_RULE, Endpoint
from orchestrator.notify.receivers import secret_document

FILE = "dns.yaml"
"""The file is in the same folder as the orchestrator's configuration."""
MAX_NAMES, DEFAULT_TTL_S, DEFAULT_PORT = 16, 30, 53
Algorithm = Literal["hmac-sha1", "hmac-sha224", "hmac-sha256", "hmac-sha384", "hmac-sha512"]
Addresses = Annotated[tuple[IpAddress, ...], Field(strict=False)]
_LABEL = "[-a-z0-9_]{1,63}"
_BASE64 = "^([A-Za-z0-9+/]{4})+([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
_MAYBE_SECRET = re.compile(r"[A-Za-z0-9+/]{20,}=*|[A-Za-z0-9+/]+(?=\.\.\.)")
"""A long word, or one that was cut off."""
_PORTS_RULE = "exposed ports such as 443/tcp, 5000-5010/udp or 53/tcp+udp"
_HEADER = "# Changed by 'bgplb dns'. Edits apply at once. The keys are secrets.\n"


class Key(Section):
    """A TSIG key."""

    name: str = setting(
        ..., "Its name", allowed="a lower-case name", pattern=rf"^{_LABEL}(\.{_LABEL})*$", max_length=253
    )
    algorithm: Algorithm = setting("hmac-sha256", "Its algorithm", allowed=f"one of {', '.join(get_args(Algorithm))}")
    secret: str = setting(..., "Its secret", allowed="base64 text", pattern=_BASE64, max_length=512, repr=False)


class DnsName(Section):
    """A name, and how to change its A and AAAA records."""

    name: str = setting(
        ...,
        "The name that clients look up",
        allowed="a lower-case name such as www.example.net or *.example.net",
        pattern=rf"^(\*|{_LABEL})(\.{_LABEL})+$",
        max_length=253,
    )
    server: Endpoint = setting(..., "The zone's primary name server", allowed=ENDPOINT_RULE)
    port: int = ranged(DEFAULT_PORT, "Its TCP port", 1, 65535)
    key: Key = setting(..., "The key that may update the name", allowed="a mapping with name, algorithm and secret")
    ttl_s: int = ranged(DEFAULT_TTL_S, "TTL of the records", 1, 86_400, "seconds")
    group: str | None = setting(None, "The EdgeGateway, if there are several", allowed=NAME_RULE, pattern=DNS_LABEL)
    addresses: dict[Annotated[str, Field(pattern=DNS_LABEL)], Addresses] = setting(
        {}, "Addresses that replace a server's endpoint in their family", allowed="lists of addresses by server name"
    )
    retired: Addresses = setting((), "Former addresses, whose records are removed", allowed="a list of addresses")
    ports: tuple[str, ...] = setting((), "The ports that its clients use; all if empty", allowed=_PORTS_RULE)

    @field_validator("ports", mode="before")
    @classmethod
    def _normalise_ports(cls, value: object) -> tuple[str, ...]:
        """Accept what `bgplb expose` does, and return sorted labels that each have one range and one protocol."""
        entries = value if isinstance(value, list | tuple) else [value]
        try:
            return tuple(sorted({ports.label for entry in entries for ports in parse_port_list(str(entry))}))
        except ValueError:
            raise ValueError(_PORTS_RULE) from None


class DnsFile(Section):
    """The content of dns.yaml."""

    names: Annotated[tuple[DnsName, ...], Field(strict=False)] = setting(
        (), "Names", allowed=f"a list of at most {MAX_NAMES} names", max_length=MAX_NAMES
    )

    @model_validator(mode="after")
    def _check_names(self) -> Self:
        if len({each.name for each in self.names}) < len(self.names):
            raise_if_invalid([("names", "a list in which each name is unique")])
        return self


def parse(data: bytes, file: Path) -> tuple[DnsName, ...]:
    """Parse dns.yaml. Raises ConfigError, which shows no key, not even one in the wrong field."""
    try:
        return DnsFile.model_validate(secret_document(data, file)).names
    except ValidationError as error:
        first = problems_of(error, DnsFile, str(file))[0]
        field, value = (_MAYBE_SECRET.sub("***", text) for text in (first.field, first.value))
        raise ConfigError([replace(first, field=field, value=value)]) from None


def parse_key(text: str, file: str) -> Key:
    """Parse the output of BIND's tsig-keygen or of Knot's `keymgr -t`, or ALGORITHM:NAME:SECRET. Raises ConfigError."""
    found = re.findall(r"(?im)^(?:# )?(hmac-\w+):([^:\s]+):(\S+)\s*$", text)
    for name, body in re.findall(r'(?m)^\s*key\s+"?([^"\s{]+)"?\s*\{([^}]*)\}', text):
        fields = dict(re.findall(r'(algorithm|secret)\s+"?([^";]+)', body))
        found.append((fields.get("algorithm", ""), name, "".join(fields.get("secret", "").split())))
    if len(found) != 1:
        allowed = "must hold one key, as 'tsig-keygen' or 'keymgr -t' print it, or as ALGORITHM:NAME:SECRET"
        raise ConfigError([Problem(file, "", "", "", allowed)])
    algorithm, name, secret = found[0]
    try:
        return Key(name=name.lower().removesuffix("."), algorithm=algorithm.lower(), secret=secret)
    except ValidationError as error:
        raise ConfigError([replace(problems_of(error, Key, file)[0], value="value hidden")]) from None


def as_text(names: Sequence[DnsName]) -> str:
    entries = [each.model_dump(mode="json", exclude_defaults=True) for each in names]
    return _HEADER + yaml.safe_dump({"names": entries}, sort_keys=False)


def digest(names: Sequence[DnsName]) -> str:
    """Identify the settings on which all orchestrators must agree. Nothing of a key goes into the result."""
    agreed = sorted((each.name, each.ttl_s, each.group, sorted(each.addresses.items())) for each in names)
    ports = sorted((each.name, each.ports) for each in names if each.ports)
    return sha256(repr([*agreed, *ports]).encode()).hexdigest()[:12]
