"""The file dns.yaml: the names whose records follow the live servers, and the keys that may change them."""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from difflib import get_close_matches
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Any, Literal, Self, get_args

import yaml
from pydantic import ConfigDict, Field, ValidationError, ValidatorFunctionWrapHandler, field_validator, model_validator

from orchestrator.config.problems import ConfigError, Problem, problems_of, raise_if_invalid, ranged, setting
from orchestrator.config.sections import DNS_LABEL, NAME_RULE, IpAddress, Section
from orchestrator.config.yaml_text import decode
from orchestrator.manifests.fields import Endpoint
lazy from orchestrator.manifests.exposures import parse_port_list
lazy from orchestrator.notify.receivers import secret_document


def canonical_name(name: Any) -> Any:
    """Return a domain name in lower-case ASCII, without the final dot. What is no name is left to validation."""
    if not isinstance(name, str):
        return name
    labels = name.strip().lower().removesuffix(".").split(".")
    if not name.isascii():
        import idna

        with suppress(UnicodeError):
            labels = [each if each.isascii() else idna.encode(each, uts46=True).decode() for each in labels]
    return ".".join(labels)


FILE = "dns.yaml"
"""The file is in the same folder as the orchestrator's configuration."""
MAX_NAMES, DEFAULT_TTL_S, DEFAULT_PORT = 16, 30, 53
Algorithm = Literal["hmac-sha1", "hmac-sha224", "hmac-sha256", "hmac-sha384", "hmac-sha512"]
Addresses = Annotated[tuple[IpAddress, ...], Field(strict=False)]
_LABEL = "[-a-z0-9_]{1,63}"
_BASE64 = "^([A-Za-z0-9+/]{4})+([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
_MAYBE_SECRET = re.compile(r"[-\w+/]{20,}=*|[-\w+/]+(?=\.\.\.)")
"""A long word, or one that was cut off."""
_PORTS_RULE = "exposed ports such as 443/tcp, 5000-5010/udp or 53/tcp+udp"
_SERVER_RULE = "an IP address or a host name; give its port with --port, or as 'port' in dns.yaml"
_SCHEMA = 1
"""Raise it for a field that no reader may ignore. It is written only if given."""
_UNQUOTED_WILDCARD = re.compile(r"[^#]*\bname:\s+\*\.")
_HEADER = "# Changed by 'bgplb dns'. Edits apply at once. The keys are secrets.\n"


class _Shared(Section):
    """Keeps the fields of a later version, but refuses those that look like a misspelt or misplaced one of ours."""

    model_config = ConfigDict(extra="allow")

    @model_validator(mode="before")
    @classmethod
    def _check_fields(cls, given: Any) -> Any:
        if not isinstance(given, dict):
            return given
        known = [field.alias or name for name, field in cls.model_fields.items()]
        ours = [*known, *Key.model_fields, *DnsName.model_fields]
        for field in (str(each) for each in given if each not in known):
            is_plausible = re.fullmatch("[a-z][a-z0-9_]{0,30}", field) and given.keys() & {"name", "names"}
            if not is_plausible or get_close_matches(field, ours, cutoff=0.7):
                hint = "; the file has a no-break space (U+00A0)" if "\N{NO-BREAK SPACE}" in field else ""
                raise_if_invalid([(field, f"unknown field; known here: {', '.join(known)}{hint}")])
        # Commenting out the last entry of a list leaves a key without a value.
        return {field: value for field, value in given.items() if value is not None or field not in known}

    def __repr_args__(self) -> Iterator[tuple[str | None, Any]]:
        """Leave out unknown fields, which may be secrets."""
        return (each for each in super().__repr_args__() if each[0] in type(self).model_fields)


class Key(_Shared):
    """A TSIG key."""

    name: str = setting(
        ...,
        "Its name",
        allowed="a name of letters, digits, '-', '_' and dots",
        pattern=rf"^{_LABEL}(\.{_LABEL})*$",
        max_length=253,
    )
    algorithm: Algorithm = setting("hmac-sha256", "Its algorithm", allowed=f"one of {', '.join(get_args(Algorithm))}")
    secret: str = setting(..., "Its secret", allowed="base64 text", pattern=_BASE64, max_length=512, repr=False)

    _normalise = field_validator("name", "algorithm", mode="before")(canonical_name)


class DnsName(_Shared):
    """A name, and how to change its A and AAAA records."""

    name: str = setting(
        ...,
        "The name that clients look up",
        allowed="a name such as www.example.net or *.example.net",
        pattern=rf"^(\*|{_LABEL})(\.{_LABEL})+$",
        max_length=253,
    )
    server: Endpoint | None = setting(None, "The zone's primary name server", allowed=_SERVER_RULE)
    port: int = ranged(DEFAULT_PORT, "Its TCP port", 1, 65535)
    key: Key | None = setting(
        None, "The key that may update the name", allowed="a mapping with name, algorithm and secret"
    )
    ttl_s: int = ranged(DEFAULT_TTL_S, "TTL of the records", 1, 86_400, "seconds")
    group: str | None = setting(None, "The EdgeGateway, if there are several", allowed=NAME_RULE, pattern=DNS_LABEL)
    addresses: dict[Annotated[str, Field(pattern=DNS_LABEL)], Addresses] = setting(
        {}, "Addresses that replace a server's endpoint in their family", allowed="lists of addresses by server name"
    )
    retired: Addresses = setting((), "Former addresses, whose records are removed", allowed="a list of addresses")
    ports: tuple[str, ...] = setting((), "The ports that its clients use; all if empty", allowed=_PORTS_RULE)
    provider: Literal["cloudflare"] | None = setting(
        None, "The hosted provider, instead of a server", allowed="cloudflare; other providers need a hook"
    )
    hook: str | None = setting(
        None,
        "The program that changes the records, instead of a server",
        allowed="the name of a file in the folder of hooks, without a path",
        pattern=r"^[A-Za-z0-9][-A-Za-z0-9_.]{0,62}$",
    )
    token: str | None = setting(
        None, "The provider's or hook's credentials", allowed="at most 8192 characters", max_length=8192, repr=False
    )

    _normalise = field_validator("name", "provider", mode="before")(canonical_name)

    @field_validator("server", mode="wrap")
    @classmethod
    def _normalise_server(cls, value: object, validate: ValidatorFunctionWrapHandler) -> Any:
        try:
            return validate(canonical_name(value))
        except ValidationError:
            raise ValueError(_SERVER_RULE) from None

    @field_validator("token")
    @classmethod
    def _strip_token(cls, value: str) -> str:
        return value.replace("\r\n", "\n").strip()

    @model_validator(mode="after")
    def _check_method(self) -> Self:
        given = self.model_dump(exclude_defaults=True)
        method = "hook" if self.hook else "provider" if self.provider else "server"
        if method == "server":
            rule = "given, unless the name has a provider or a hook"
            raise_if_invalid([(field, rule) for field in ("server", "key") if field not in given])
        unused = ("token",) if method == "server" else ("server", "port", "key", "provider")
        raise_if_invalid(
            [(field, f"left out with a {method}") for field in unused if field in given and field != method]
        )
        if self.provider and not re.fullmatch(r"[-\w.]+", self.token or "", re.ASCII):
            raise_if_invalid([("token", "an API token, and nothing else")])
        if self.hook and self.name.startswith("-"):
            raise_if_invalid([("name", "a name that the hook cannot take for an option")])
        return self

    @field_validator("ports", mode="before")
    @classmethod
    def _normalise_ports(cls, value: object) -> tuple[str, ...]:
        """Accept what `bgplb expose` does, and return sorted labels that each have one range and one protocol."""
        entries = value if isinstance(value, list | tuple) else [value]
        labels = set[str]()
        for index, entry in enumerate(entries):
            try:
                labels.update(ports.label for ports in parse_port_list(str(entry)))
            except ValueError:
                if entries is value:
                    raise_if_invalid([(str(index), _PORTS_RULE)])
                raise ValueError(_PORTS_RULE) from None
        return tuple(sorted(labels))


class DnsFile(_Shared):
    """The content of dns.yaml."""

    names: Annotated[tuple[DnsName, ...], Field(strict=False)] = setting(
        (), "Names", allowed=f"a list of at most {MAX_NAMES} names", max_length=MAX_NAMES
    )
    version: Literal[1] | None = setting(None, "The version of the format", allowed=str(_SCHEMA), alias="schema")

    @model_validator(mode="after")
    def _check_names(self) -> Self:
        if len({each.name for each in self.names}) < len(self.names):
            raise_if_invalid([("names", "a list in which each name is unique")])
        return self


def parse(data: bytes, file: Path) -> tuple[DnsName, ...]:
    """Parse dns.yaml. Raises ConfigError, which shows no key, not even one in the wrong field."""
    return parse_file(data, file).names


def parse_file(data: bytes, file: Path) -> DnsFile:
    document = _document(data, file)
    if isinstance(document, dict) and isinstance(schema := document.get("schema"), int) and schema > _SCHEMA:
        allowed = f"at most {_SCHEMA}; a later version of bgplb wrote the file, so upgrade this host"
        raise ConfigError([Problem(str(file), "", "schema", f"value '{schema}'", allowed)])
    try:
        return DnsFile.model_validate(document)
    except ValidationError as error:
        raise ConfigError([_redacted(problems_of(error, DnsFile, str(file))[0])]) from None


def _document(data: bytes, file: Path) -> object:
    try:
        return secret_document(data, file)
    except ConfigError:
        for number, line in enumerate(decode(data, "replace").splitlines(), 1):
            if _UNQUOTED_WILDCARD.match(line):
                text = 'not valid YAML: put a wildcard in quotes, as in "*.example.net"'
                raise ConfigError([Problem(f"{file}:{number}", "", "", "", text)]) from None
        raise


def _redacted(problem: Problem) -> Problem:
    field = problem.field.rpartition(".")[2]
    is_secret = field == "token" or (field not in (*DnsName.model_fields, "schema") and not field.endswith("]"))
    value = "value hidden" if is_secret and problem.value != "missing" else _MAYBE_SECRET.sub("***", problem.value)
    return replace(problem, field=_MAYBE_SECRET.sub("***", problem.field), value=value)


def unknown_fields_warning(section: _Shared) -> str:
    """Return a warning about the fields that are kept without effect, or an empty string."""
    fields = list(section.model_extra or ())
    if isinstance(section, DnsName) and section.key:
        fields += [f"key.{each}" for each in section.key.model_extra or ()]
    place = f" of {section.name}" if isinstance(section, DnsName) else ""
    return f"{FILE}: unknown fields{place} are ignored: {', '.join(fields)}" if fields else ""


def parse_key(text: str, file: str) -> Key:
    """Parse a key as BIND, Knot or PowerDNS write it, or as ALGORITHM:NAME:SECRET. Raises ConfigError."""
    found = find_keys(text)
    if len(found) != 1:
        forms = "as 'tsig-keygen', 'keymgr -t' or 'pdnsutil' print it, or as ALGORITHM:NAME:SECRET"
        raise ConfigError([Problem(file, "", "", "", f"must hold one key, {forms}; it has {len(found) or 'none'}")])
    try:
        return Key.model_validate(found[0])
    except ValidationError as error:
        raise ConfigError([replace(problems_of(error, Key, file)[0], value="value hidden")]) from None


def as_text(names: Sequence[DnsName], previous: DnsFile | None = None) -> str:
    """Return the text of dns.yaml, with the version and the unknown fields of `previous`."""
    kept = previous.model_dump(exclude={"names"}, exclude_defaults=True, by_alias=True) if previous else {}
    entries = [each.model_dump(mode="json", exclude_defaults=True) for each in names]
    return _HEADER + yaml.safe_dump({**kept, "names": entries}, sort_keys=False)


def digest(names: Sequence[DnsName]) -> str:
    """Identify the settings on which all orchestrators must agree. Nothing of a key goes into the result."""
    agreed = sorted((each.name, each.ttl_s, each.group, sorted(each.addresses.items())) for each in names)
    ports = sorted((each.name, each.ports) for each in names if each.ports)
    return sha256(repr([*agreed, *ports]).encode()).hexdigest()[:12]


_STRING_OR_COMMENT = re.compile(r'("[^"]*")|#[^\n]*|(?<![\w+/:])//[^\n]*|/\*.*?(?:\*/|\Z)', re.DOTALL)
_BIND_KEY = re.compile(r'(?<![\w-])key\s*["\s]([^"\s{};]+)"?\s*\{([^}]*)\}', re.IGNORECASE)
_BIND_FIELD = re.compile(r'\b(algorithm|secret)\s*["\s]([^";]+)', re.IGNORECASE)
_KNOT_FIELD = re.compile(r"\s*(?:-\s*)?([\w-]+)\s*:(.*)")
_ALGORITHM = r"(?P<algorithm>(?i:hmac)-[\w.-]+)"
_ONE_LINE = re.compile(rf"{_ALGORITHM}:(?P<name>[^:\s]+):(?P<secret>\S+)")
_POWERDNS = re.compile(rf"(?:.* TSIG key )?(?P<name>[\w.-]+)\s+{_ALGORITHM}\s+(?P<secret>[\w+/=]+)")


def find_keys(text: str) -> list[dict[str, str]]:
    """Return the keys of the first format that has any. Each format has its own comments: a secret may contain //.

    The formats are those in which BIND, Knot and PowerDNS write TSIG keys. Each key is a mapping of name, algorithm and
    secret.
    """
    lines = text.splitlines()
    code = [line.partition("#")[0].rstrip() for line in lines]
    keys = [*_bind_keys("\n".join(lines)), *_knot_keys(code)] or _matches(_ONE_LINE, code) + _matches(_POWERDNS, code)
    # keymgr repeats its key in a comment, which is often all that is copied.
    return keys or _matches(_ONE_LINE, [line.removeprefix("#") for line in lines])


def _matches(pattern: re.Pattern[str], lines: list[str]) -> list[dict[str, str]]:
    return [match.groupdict() for line in lines if (match := pattern.fullmatch(line.strip()))]


def _bind_keys(text: str) -> Iterator[dict[str, str]]:
    code = _STRING_OR_COMMENT.sub(lambda match: match[1] or " ", text)
    for name, body in _BIND_KEY.findall(code):
        fields = [(field.lower(), "".join(value.split())) for field, value in _BIND_FIELD.findall(body)]
        algorithm = dict(fields).get("algorithm", "")
        yield from (
            {"name": name, "algorithm": algorithm, field: value} for field, value in fields if field == "secret"
        )


def _knot_keys(lines: list[str]) -> list[dict[str, str]]:
    """Knot's format only resembles YAML: a section may repeat, and indentation may have tabs."""
    keys: list[dict[str, str]] = []
    section = ""
    for match in filter(None, map(_KNOT_FIELD.fullmatch, lines)):
        field = match[1]
        value = match[2].strip().strip("\"'")
        if not value:
            section = field
        elif section == "key" and field == "id":
            keys.append({"name": value})
        elif section == "key" and keys and field in ("algorithm", "secret"):
            keys[-1][field] = value
    return keys
