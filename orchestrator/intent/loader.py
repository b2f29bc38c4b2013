"""Validate manifests and turn them into an Intent, the desired state.

A folder is accepted whole or not at all. File I/O is in `orchestrator.intent.folder`.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from itertools import islice
from pathlib import PurePath
from typing import Any

import msgspec
from pydantic import ValidationError

from fsm.records import EdgeGatewaySpec, EgressPolicySpec, NetworkGatewaySpec, PoolSpec
from orchestrator.config.problems import NO_VALUE, Problem, capped, path_text, problems_of, quoted, steps
from orchestrator.config.yaml_text import Document, YamlError, documents, escaped
from orchestrator.intent import limits, rules
from orchestrator.intent.hints import hint
from orchestrator.intent.manifests import (
    API_VERSION,
    KINDS,
    OUTPUT_KINDS,
    EdgeGateway,
    EIPPool,
    NetworkEgressPolicy,
    NetworkGateway,
    Object,
)
from orchestrator.intent.objects import UNNAMED, has_misspelt_group, is_foreign, name_of, unpacked
from orchestrator.intent.rules import Named
from orchestrator.intent.skipped import Skipped, objects_in

NO_NODES = "left out: it works only in Kubernetes; list the names of the gateways under gateways"
"""The Kubernetes source resolves nodeSelector into `gateways` before validation."""
_BACKUP_NAME = re.compile(r"(^|[-_. ])(bak|backup|old|orig|copy)[-_. 0-9]", re.IGNORECASE)
_KUSTOMIZATIONS = ("kustomization.yaml", "kustomization.yml")
"""In these files `kind` is optional."""


@dataclass(frozen=True, slots=True)
class Intent:
    """The complete desired state, read from a manifest folder or from Kubernetes.

    If `problems` lists any error, nothing is applied, because an invalid folder may be half copied. `refused` has the
    errors of individually rejected objects: these keep their spec in etcd while the others are applied. `deleting`
    names the objects to delete. It is None for a folder, where removing an object's manifest deletes it.
    """

    pools: tuple[PoolSpec, ...] = ()
    edge_gateways: tuple[EdgeGatewaySpec, ...] = ()
    network_gateways: tuple[NetworkGatewaySpec, ...] = ()
    egress_policies: tuple[EgressPolicySpec, ...] = ()
    problems: tuple[Problem, ...] = ()
    refused: Mapping[Named, tuple[Problem, ...]] = field(default_factory=dict)
    deleting: frozenset[Named] | None = None
    origins: Mapping[Named, str] = field(default_factory=dict)
    """The file that each object was read from."""
    skipped: tuple[Skipped, ...] = ()
    notes: tuple[str, ...] = field(default=(), compare=False)
    """One line for each skipped file or object."""

    def retained(self) -> dict[Named, str]:
        """Map each object that is defined only in a skipped manifest file to that file's name.

        The leader does not create, change or delete such objects.
        """
        return {who: each.file for each in self.skipped for who in each.objects or () if who not in self.origins}

    @property
    def ok(self) -> bool:
        """Whether this desired configuration may be applied, that is, has no error that rejects it as a whole."""
        return not self.problems

    def digest(self) -> str:
        """Return a short hash of the desired state, or "" if it is invalid, for comparing orchestrators' manifests."""
        if not self.ok:
            return ""
        specs = (self.pools, self.edge_gateways, self.network_gateways, self.egress_policies)
        encoded = msgspec.json.encode(specs, order="deterministic")
        encoded = encoded.replace(b',"port_mappings":[],"forwards":[],"proxy_neighbors":false', b"")  # newer defaults
        encoded = encoded.replace(b',"cordoned":{},"nodes_not_ready":[]', b"")  # only set with Kubernetes
        encoded = encoded.replace(b',"pods":null', b"")
        encoded = encoded.replace(b',"check_interval_s":2}', b"}")
        encoded = encoded.replace(b',"tls":false,"verify_certificate":false', b"")
        encoded = encoded.replace(b',"shared_ports":[],"services":null', b"")
        # No manifest sets this field, and replicas of earlier versions hash the specs without it.
        return sha256(encoded.replace(b',"deleted_by":""', b"")).hexdigest()[:12]


Before = dict[str, tuple[Mapping[str, Any], Object]]
"""Validation cache: KIND/NAME to (raw manifest, parsed object)."""


@dataclass(slots=True)
class ParseCache:
    """What `read_intent` has parsed, so that its next call parses only the files and objects that changed."""

    files: dict[str, tuple[bytes, list[Document]]] = field(default_factory=dict)
    objects: Before = field(default_factory=dict)


@dataclass(slots=True)
class _Reading:
    """Collects the objects and errors found while parsing manifests. `origins` maps each object to its file."""

    objects: list[Object] = field(default_factory=list)
    origins: dict[Named, str] = field(default_factory=dict)
    seen: dict[str, str] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    before: "Before" = field(default_factory=dict)
    skipped: list[Skipped] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    parsed: dict[str, tuple[bytes, list[Document]]] = field(default_factory=dict)
    quota: limits.Quota = field(default_factory=limits.Quota)
    excess: Problem | None = None
    """The error of the first pool beyond a limit. Nothing more is read then."""

    def is_full(self, file: str, document: Document) -> bool:
        """Count the pools of a parsed document, and return whether one of them exceeds a limit."""
        for each in unpacked([document]):
            if violation := self.quota.take_unvalidated(each.value):
                self.excess = violation.problem({violation.who: file})
                return True
        return False

    def refuse(self, file: str, obj: str, path: str, value: Any, allowed: str) -> None:
        """Record a validation error for a manifest field. `path` indexes lists from 0, as in `spec.edges.0.name`."""
        shown = "" if value is NO_VALUE else quoted(value)
        self.problems.append(Problem(file, obj, path_text(steps(path)) if path else "", shown, allowed))


def read_intent(
    files: Mapping[str, bytes],
    folder: str,
    lease_ttl_ms: int = 3000,
    skipped: Iterable[Skipped] = (),
    cache: ParseCache | None = None,
) -> Intent:
    """Parse a folder's manifests (file name to content) and return the desired state, or the errors in `problems`.

    `folder` is used in messages. BFD detection must be faster than `lease_ttl_ms`, the orchestrator's lease. `skipped`
    are the folder's files that are not applied. `cache` is updated in place.
    """
    cache = cache or ParseCache()
    cache.files = {file: found for file, found in cache.files.items() if file in files}
    reading = _Reading(skipped=list(skipped), before=cache.objects, parsed=cache.files)
    json_files = {file: data for file, data in sorted(files.items()) if file.endswith(".json")}
    _read_files(reading, {file: files[file] for file in sorted(files.keys() - json_files.keys())})
    unused = _unused_json(reading, json_files, lease_ttl_ms)
    reading.skipped += [
        Skipped(file, unused[file], objects_in(data)) for file, data in json_files.items() if file in unused
    ]
    _read_files(reading, {file: data for file, data in json_files.items() if file not in unused})
    if reading.excess:
        return Intent(problems=(reading.excess,))
    if not reading.objects and not reading.problems:
        what = "bgplb object" if files else "*.yaml, *.yml or *.json file"
        reading.refuse(folder, "", "", NO_VALUE, f"holds no {what}; an empty folder deletes nothing")
    reading.problems += [each.problem(reading.origins) for each in _violations([reading], lease_ttl_ms)]
    cache.objects = {obj: found for obj, found in cache.objects.items() if obj in reading.seen}
    return _result(reading)


def read_single(file: str, data: bytes, lease_ttl_ms: int = 3000) -> Intent:
    """Parse one manifest file into a desired state. A reference to an object outside it is a note, not an error."""
    reading = _Reading()
    _read_files(reading, {file: data})
    if not reading.objects and not reading.problems:
        reading.refuse(file, "", "", NO_VALUE, "holds no bgplb object")
    for violation in _violations([reading], lease_ttl_ms):
        kind = {"spec.gatewayRef": "EdgeGateway", "spec.poolRef": "EIPPool"}.get(violation.path)
        if kind and violation.other is None and (target := f"{kind}/{violation.value}") not in reading.seen:
            reading.notes.append(f"{file}: {'/'.join(violation.who)} needs {target}, which is not in this file")
        else:
            reading.problems.append(violation.problem(reading.origins))
    return _result(reading)


def _result(reading: _Reading) -> Intent:
    intent = Intent(problems=capped(reading.problems)) if reading.problems else _accepted(reading.objects)
    notes = sorted((*reading.notes, *(f"{each.file}: skipped: {each.reason}" for each in reading.skipped)))
    return replace(intent, origins=reading.origins, skipped=tuple(reading.skipped), notes=tuple(map(escaped, notes)))


def _violations(readings: Sequence[_Reading], lease_ttl_ms: int) -> list[rules.Broken]:
    # An invalid EdgeGateway counts as known, so that its pools get no follow-up error.
    seen = (obj.partition("/") for reading in readings for obj in reading.seen)
    known = {name for kind, _, name in seen if kind == "EdgeGateway"}
    objects = [obj for reading in readings for obj in reading.objects]
    objects.sort(key=lambda obj: isinstance(obj, EdgeGateway))  # pools win an overlap
    return [*islice(limits.exceeded(objects), 1), *rules.broken(objects, known, lease_ttl_ms)]


def _unused_json(from_yaml: _Reading, files: Mapping[str, bytes], lease_ttl_ms: int) -> dict[str, str]:
    """Return the JSON files of a manifest folder that must not be applied, each mapped to the reason.

    Earlier versions ignored JSON, so a folder of YAML manifests may hold JSON exports and unrelated files. There, a
    JSON file is applied only if it is valid and conflicts with nothing: it never overrides or invalidates the YAML.
    """
    unused = {file: "named like a backup" for file in files if _BACKUP_NAME.search(file)}
    if not from_yaml.seen:
        return unused
    readings = {file: _Reading() for file in files if file not in unused}
    for file, reading in readings.items():
        _read_files(reading, {file: files[file]})
        if repeated := reading.seen.keys() & from_yaml.seen.keys():
            unused[file] = f"{min(repeated)} is read from {from_yaml.seen[min(repeated)]}"
        elif reading.problems:
            unused[file] = f"not a valid manifest: {replace(reading.problems[0], file='')}"
    counts = Counter(obj for file, reading in readings.items() if file not in unused for obj in reading.seen)
    for file, reading in readings.items():
        if repeated := {obj for obj in reading.seen if counts[obj] > 1}:
            unused.setdefault(file, f"{min(repeated)} is in another JSON file too")
    while left := [reading for file, reading in readings.items() if file not in unused]:
        origins = {who: file for reading in left for who, file in reading.origins.items()}
        conflicts = {
            origins[who]: str(violation.problem({}))
            for violation in _violations([from_yaml, *left], lease_ttl_ms)
            for who in (violation.who, violation.other)
            if who is not None and who in origins
        }
        if not conflicts:
            break
        unused |= conflicts
    return unused


def read_objects(
    objects: Sequence[tuple[str, Mapping[str, Any]]], lease_ttl_ms: int = 3000, before: Before | None = None
) -> Intent:
    """Build the desired state from (source name, manifest) pairs, given oldest first, rejecting only the invalid ones.

    Use it for a source that is never half written, such as the Kubernetes API, where one bad object must not block the
    others. The cache `before` is updated in place; unchanged objects are not parsed again.
    """
    reading = _Reading(before=before if before is not None else {})
    for origin, value in objects:
        _read_object(reading, origin, Document(0, dict(value)))
    for gone in reading.before.keys() - reading.seen.keys():
        del reading.before[gone]
    declared = [(kind, name_of(value)) for _, value in objects if (kind := str(value.get("kind"))) in KINDS]
    wrong: dict[str, list[Problem]] = defaultdict(list)
    for problem in reading.problems:
        wrong[problem.object].append(problem)
    refused = {who: tuple(wrong["/".join(who)]) for who in declared if "/".join(who) in wrong}
    known = {name for kind, name in declared if kind == "EdgeGateway"}
    admitted = rules.admit(reading.objects, known, lease_ttl_ms)
    refused |= {who: tuple(b.problem(reading.origins) for b in broken) for who, broken in admitted.refused.items()}
    excess = {broken.who: (broken.problem(reading.origins),) for broken in limits.exceeded(admitted.objects)}
    refused |= excess
    fitting = (obj for obj in admitted.objects if rules.named(obj) not in excess)
    listed = {who: tuple(replace(each, object="/".join(who)) for each in capped(all_)) for who, all_ in refused.items()}
    return replace(_accepted(fitting), refused=listed)


def _accepted(objects: Iterable[Object]) -> Intent:
    ordered = sorted(objects, key=rules.named)
    network_gateways = tuple(obj.record() for obj in ordered if isinstance(obj, NetworkGateway))
    locators = {gateway.pool: gateway.locator for gateway in network_gateways}
    pools = (obj.record() for obj in ordered if isinstance(obj, EIPPool))
    return Intent(
        network_gateways=network_gateways,
        egress_policies=tuple(obj.record() for obj in ordered if isinstance(obj, NetworkEgressPolicy)),
        pools=tuple(replace(pool, locator=locators.get(pool.name, "")) for pool in pools),
        edge_gateways=tuple(obj.record() for obj in ordered if isinstance(obj, EdgeGateway)),
    )


def _read_files(reading: _Reading, files: Mapping[str, bytes]) -> None:
    """Parse all files and then validate their objects, unless they exceed a limit: validation takes far longer."""
    parsed: dict[str, list[Document] | YamlError] = {}
    for file, data in files.items():
        if reading.excess is None:
            parsed[file] = _parse(reading, file, data)
    if reading.excess is not None:
        reading.problems.append(reading.excess)
        return
    for file, found in parsed.items():
        if isinstance(found, YamlError):
            reading.refuse(f"{file}:{found.line}", "", "", NO_VALUE, found.what)
        else:
            _read_documents(reading, file, found)


def _parse(reading: _Reading, file: str, data: bytes) -> list[Document] | YamlError:
    """Return a file's documents or syntax error, and count its pools. Stops at the first pool beyond a limit."""
    is_full = partial(reading.is_full, file)
    before, found = reading.parsed.get(file, (None, []))
    if before == data:
        return [] if any(map(is_full, found)) else found
    try:
        found = list(unpacked(documents(data, keep_ambiguous=True, max_bytes=limits.MAX_FILE_BYTES, until=is_full)))
    except YamlError as error:
        return error
    if reading.excess is None:
        reading.parsed[file] = data, found
    return found


def _read_documents(reading: _Reading, file: str, found: Sequence[Document]) -> None:
    if not found:
        reading.skipped.append(Skipped(file, "holds no object", empty=True))
    for document in found:
        value = document.value if isinstance(document.value, dict) else {}
        if PurePath(file).name in _KUSTOMIZATIONS and not value.keys() & {"spec", "items"}:
            reading.notes.append(f"{file}: skipped: a Kustomization; its resources and patches are not applied")
        elif is_foreign(value):
            reading.notes.append(
                f"{file}:{document.line}: skipped: {value['kind']}/{name_of(value)} is not a bgplb object"
            )
        elif has_misspelt_group(value):
            reading.refuse(f"{file}:{document.line}", "", "apiVersion", value["apiVersion"], API_VERSION)
        else:
            _read_object(reading, file, document)


def _read_object(reading: _Reading, file: str, document: Document) -> None:
    value = document.value
    where = f"{file}:{document.line}"
    if not isinstance(value, dict):
        reading.refuse(where, "", "", value, "an object with apiVersion, kind, metadata and spec")
        return
    kind, name = value.get("kind", NO_VALUE), name_of(value)
    if kind in OUTPUT_KINDS:
        text = "another kind: bgplb writes this one itself; remove it from the folder"
        reading.refuse(file, f"{kind}/{name}", "kind", kind, text)
        return
    model = KINDS.get(kind) if isinstance(kind, str) else None
    if model is None:
        reading.problems.append(Problem(where, "", "kind", quoted(kind), f"one of {', '.join(KINDS)} ({API_VERSION})"))
        return
    obj = f"{kind}/{name}"
    if obj in reading.seen:
        text = f"another name: {reading.seen[obj]} has this one already"
        reading.refuse(where, obj, "metadata.name", name, text)
        return
    if name != UNNAMED:
        reading.seen[obj] = where
    written, parsed = reading.before.get(obj, (None, None))
    if parsed is None or written != value:
        try:
            parsed = model.model_validate(value)
        except ValidationError as error:
            reading.problems += problems_of(error, model, file, obj, hint)
            return
        reading.before[obj] = value, parsed
    if isinstance(parsed, EdgeGateway) and parsed.spec.gateways is None:
        reading.refuse(file, obj, "spec.nodeSelector", parsed.spec.node_selector, NO_NODES)
        return
    reading.objects.append(parsed)
    reading.origins[rules.named(parsed)] = file
