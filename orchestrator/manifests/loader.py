"""Validate manifests and turn them into an Intent, the desired state.

A folder is accepted whole or not at all. File I/O is in `orchestrator.manifests.folder`.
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
from fsm.records.address_lists import Ranges
from orchestrator.config.problems import NO_VALUE, Problem, cap_problems, path_text, problems_of, quoted, split_path
from orchestrator.config.yaml_text import Document, YamlError, documents, escaped
from orchestrator.manifests import limits, removals, rules
from orchestrator.manifests.address_lists import LIST_KIND, UNKNOWN_RULE, AddressList, reference_violations, resolved
from orchestrator.manifests.manifests import (
    API_VERSION,
    KINDS,
    OUTPUT_KINDS,
    EdgeGateway,
    EIPPool,
    NetworkEgressPolicy,
    NetworkGateway,
    Object,
)
from orchestrator.manifests.objects import UNNAMED, flatten_lists, has_misspelt_group, is_foreign, name_of
from orchestrator.manifests.removals import PendingRemoval
from orchestrator.manifests.rules import ObjectRef
from orchestrator.manifests.skipped import Skipped, objects_in

NODE_SELECTOR_RULE = "left out: it works only in Kubernetes; list the names of the gateways under gateways"
"""The Kubernetes source resolves nodeSelector into `gateways` before validation."""
_MODELS: Mapping[str, type[Object | AddressList]] = {**KINDS, LIST_KIND: AddressList}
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
    refused: Mapping[ObjectRef, tuple[Problem, ...]] = field(default_factory=dict)
    deleting: frozenset[ObjectRef] | None = None
    origins: Mapping[ObjectRef, str] = field(default_factory=dict)
    """The file that each object was read from."""
    skipped: tuple[Skipped, ...] = ()
    notes: tuple[str, ...] = field(default=(), compare=False)
    """One line for each skipped file or object."""
    address_lists: Mapping[str, Ranges] = field(default_factory=dict)
    """By name."""
    closed: Mapping[str, tuple[str, ...]] | None = None
    """`PoolServices.closed` by pool, also for those whose stored specs stay; None if unknown."""
    removals: tuple[PendingRemoval, ...] = ()
    node_addresses: frozenset[str] = frozenset()
    """The addresses of the cluster's Nodes that are not gateways. No pool gets one as its session address."""

    def pools_of(self, group: EdgeGatewaySpec) -> list[PoolSpec]:
        return [pool for pool in self.pools if pool.gateway_ref == group.name]

    def retained(self) -> dict[ObjectRef, str]:
        """Map each object that is defined only in a skipped manifest file to that file's name.

        The leader does not create, change or delete such objects.
        """
        return {ref: entry.file for entry in self.skipped for ref in entry.objects or () if ref not in self.origins}

    @property
    def ok(self) -> bool:
        """Whether it may be applied. Objects in `refused` do not prevent that."""
        return not self.problems

    def digest(self) -> str:
        """Return a short hash of the desired state, or "" if it is invalid, for comparing orchestrators' manifests."""
        if not self.ok:
            return ""
        specs = (self.pools, self.edge_gateways, self.network_gateways, self.egress_policies)
        return digest_of(specs)


ValidationCache = dict[str, tuple[Mapping[str, Any], Object | AddressList]]
"""Validation cache: KIND/NAME to (raw manifest, parsed object)."""


@dataclass(slots=True)
class ParseCache:
    """What `read_intent` has parsed, so that its next call parses only the files and objects that changed."""

    files: dict[str, tuple[bytes, list[Document]]] = field(default_factory=dict)
    objects: ValidationCache = field(default_factory=dict)


@dataclass(slots=True)
class _ParseState:
    """Collects the objects and errors found while parsing manifests. `origins` maps each object to its file."""

    objects: list[Object] = field(default_factory=list)
    origins: dict[ObjectRef, str] = field(default_factory=dict)
    lists: dict[str, Ranges] = field(default_factory=dict)
    seen: dict[str, str] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    validated: ValidationCache = field(default_factory=dict)
    skipped: list[Skipped] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    parsed: dict[str, tuple[bytes, list[Document]]] = field(default_factory=dict)
    quota: limits.Quota = field(default_factory=limits.Quota)
    excess: Problem | None = None
    """The error of the first pool beyond a limit. Nothing more is read then."""

    def is_full(self, file: str, document: Document) -> bool:
        """Count the pools of a parsed document, and return whether one of them exceeds a limit."""
        for each in flatten_lists([document]):
            if violation := self.quota.take_unvalidated(each.value):
                self.excess = violation.problem({violation.ref: file})
                return True
        return False

    def add_problem(self, file: str, obj: str, path: str, value: Any, allowed: str) -> None:
        """Record a validation error for a manifest field. `path` indexes lists from 0, as in `spec.edges.0.name`."""
        shown = "" if value is NO_VALUE else quoted(value)
        self.problems.append(Problem(file, obj, path_text(split_path(path)) if path else "", shown, allowed))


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
    recorded, files = files.get(removals.FILE), {file: data for file, data in files.items() if file != removals.FILE}
    cache.files = {file: cached for file, cached in cache.files.items() if file in files}
    state = _ParseState(skipped=list(skipped), validated=cache.objects, parsed=cache.files)
    json_files = {file: data for file, data in sorted(files.items()) if file.endswith(".json")}
    _read_files(state, {file: files[file] for file in sorted(files.keys() - json_files.keys())})
    unused = _unused_json(state, json_files, lease_ttl_ms)
    state.skipped += [Skipped(file, unused[file], objects_in(files[file])) for file in sorted(unused)]
    _read_files(state, {file: data for file, data in json_files.items() if file not in unused})
    if state.excess:
        return Intent(problems=(state.excess,))
    if not state.objects and not state.problems:
        expected = "bgplb object" if files else "*.yaml, *.yml or *.json file"
        state.add_problem(folder, "", "", NO_VALUE, f"holds no {expected}; an empty folder deletes nothing")
    state.problems += [each.problem(state.origins) for each in _violations([state], lease_ttl_ms)]
    cache.objects = {obj: cached for obj, cached in cache.objects.items() if obj in state.seen}
    pending: tuple[PendingRemoval, ...] = ()
    try:
        pending = removals.decode(recorded) if recorded else ()
    except ValueError as error:  # the manifests count all the same, and what they lack is reported as missing
        state.notes.append(f"{removals.FILE}: skipped: {error}")
    return replace(_result(state), removals=pending)


def read_single(file: str, data: bytes, lease_ttl_ms: int = 3000) -> Intent:
    """Parse one manifest file into a desired state. A reference to an object outside it is a note, not an error."""
    state = _ParseState()
    _read_files(state, {file: data})
    if not (state.objects or state.lists or state.problems):
        state.add_problem(file, "", "", NO_VALUE, "holds no bgplb object")
    for violation in _violations([state], lease_ttl_ms):
        kind = {"spec.gatewayRef": "EdgeGateway", "spec.poolRef": "EIPPool"}.get(violation.path)
        if violation.allowed == UNKNOWN_RULE:
            kind = LIST_KIND
        if kind and violation.other is None and (target := f"{kind}/{violation.value}") not in state.seen:
            state.notes.append(f"{file}: {'/'.join(violation.ref)} needs {target}, which is not in this file")
        else:
            state.problems.append(violation.problem(state.origins))
    return _result(state)


def _result(state: _ParseState) -> Intent:
    intent = Intent(problems=cap_problems(state.problems)) if state.problems else _build_intent(state.objects)
    if state.lists and intent.ok:
        pools = tuple(resolved(pool, state.lists) for pool in intent.pools)
        intent = replace(intent, pools=pools, address_lists=state.lists)
    notes = sorted((*state.notes, *(f"{entry.file}: skipped: {entry.reason}" for entry in state.skipped)))
    return replace(intent, origins=state.origins, skipped=tuple(state.skipped), notes=tuple(map(escaped, notes)))


def _violations(states: Sequence[_ParseState], lease_ttl_ms: int) -> list[rules.Violation]:
    # An invalid EdgeGateway counts as known, so that its pools get no follow-up error.
    seen = [obj.partition("/") for state in states for obj in state.seen]
    group_names = {name for kind, _, name in seen if kind == "EdgeGateway"}
    objects = [obj for state in states for obj in state.objects]
    objects.sort(key=lambda obj: isinstance(obj, EdgeGateway))  # pools win an overlap
    lists = {name: ranges for state in states for name, ranges in state.lists.items()}
    return [
        *islice(limits.quota_violations(objects), 1),
        *rules.find_violations(objects, group_names, lease_ttl_ms),
        *reference_violations(objects, lists, {name for kind, _, name in seen if kind == LIST_KIND}),
    ]


def _unused_json(from_yaml: _ParseState, files: Mapping[str, bytes], lease_ttl_ms: int) -> dict[str, str]:
    """Return the JSON files of a manifest folder that must not be applied, each mapped to the reason.

    A folder of YAML manifests may hold JSON exports and unrelated files. There, a JSON file is applied only if it is
    valid and conflicts with nothing: it never overrides or invalidates the YAML.
    """
    unused = {file: "named like a backup" for file in files if _BACKUP_NAME.search(file)}
    if not from_yaml.seen:
        return unused
    states = {file: _ParseState() for file in files if file not in unused}
    for file, state in states.items():
        _read_files(state, {file: files[file]})
        if repeated := state.seen.keys() & from_yaml.seen.keys():
            unused[file] = f"{min(repeated)} is read from {from_yaml.seen[min(repeated)]}"
        elif state.problems:
            unused[file] = f"not a valid manifest: {replace(state.problems[0], file='')}"
    counts = Counter(obj for file, state in states.items() if file not in unused for obj in state.seen)
    for file, state in states.items():
        if repeated := {obj for obj in state.seen if counts[obj] > 1}:
            unused.setdefault(file, f"{min(repeated)} is in another JSON file too")
    while remaining := [state for file, state in states.items() if file not in unused]:
        origins = {ref: file for state in remaining for ref, file in state.origins.items()}
        conflicts = {
            origins[ref]: str(violation.problem({}))
            for violation in _violations([from_yaml, *remaining], lease_ttl_ms)
            for ref in (violation.ref, violation.other)
            if ref is not None and ref in origins
        }
        if not conflicts:
            break
        unused |= conflicts
    return unused


def read_objects(
    objects: Sequence[tuple[str, Mapping[str, Any]]], lease_ttl_ms: int = 3000, before: ValidationCache | None = None
) -> Intent:
    """Build the desired state from (source name, manifest) pairs, given oldest first, rejecting only the invalid ones.

    Use it for a source that is never half written, such as the Kubernetes API, where one bad object must not block the
    others. The cache `before` is updated in place; unchanged objects are not parsed again.
    """
    state = _ParseState(validated=before if before is not None else {})
    for origin, value in objects:
        _read_object(state, origin, Document(0, dict(value)))
    for gone in state.validated.keys() - state.seen.keys():
        del state.validated[gone]
    declared = [(kind, name_of(value)) for _, value in objects if (kind := str(value.get("kind"))) in KINDS]
    by_object: dict[str, list[Problem]] = defaultdict(list)
    for problem in state.problems:
        by_object[problem.object].append(problem)
    refused = {ref: tuple(by_object["/".join(ref)]) for ref in declared if "/".join(ref) in by_object}
    group_names = {name for kind, name in declared if kind == "EdgeGateway"}
    admitted = rules.admit(state.objects, group_names, lease_ttl_ms)
    refused |= {ref: tuple(b.problem(state.origins) for b in broken) for ref, broken in admitted.refused.items()}
    excess = {broken.ref: (broken.problem(state.origins),) for broken in limits.quota_violations(admitted.objects)}
    excess |= {x.ref: (x.problem(state.origins),) for x in reference_violations(admitted.objects, {}, ())}
    refused |= excess
    within_quota = (obj for obj in admitted.objects if rules.object_ref(obj) not in excess)
    for ref, problems in refused.items():
        refused[ref] = tuple(replace(problem, object="/".join(ref)) for problem in cap_problems(problems))
    return replace(_build_intent(within_quota), refused=refused)


def _build_intent(objects: Iterable[Object]) -> Intent:
    ordered = sorted(objects, key=rules.object_ref)
    network_gateways = tuple(obj.record() for obj in ordered if isinstance(obj, NetworkGateway))
    locators = {gateway.pool: gateway.locator for gateway in network_gateways}
    pools = (obj.record() for obj in ordered if isinstance(obj, EIPPool))
    return Intent(
        network_gateways=network_gateways,
        egress_policies=tuple(obj.record() for obj in ordered if isinstance(obj, NetworkEgressPolicy)),
        pools=tuple(replace(pool, locator=locators[pool.name]) if pool.name in locators else pool for pool in pools),
        edge_gateways=tuple(obj.record() for obj in ordered if isinstance(obj, EdgeGateway)),
    )


def _read_files(state: _ParseState, files: Mapping[str, bytes]) -> None:
    """Parse all files and then validate their objects, unless they exceed a limit: validation takes far longer."""
    parsed: dict[str, list[Document] | YamlError] = {}
    for file, data in files.items():
        if state.excess is None:
            parsed[file] = _parse(state, file, data)
    if state.excess is not None:
        state.problems.append(state.excess)
        return
    for file, parsed_docs in parsed.items():
        if isinstance(parsed_docs, YamlError):
            state.add_problem(f"{file}:{parsed_docs.line}", "", "", NO_VALUE, parsed_docs.reason)
        else:
            _read_documents(state, file, parsed_docs)


def _parse(state: _ParseState, file: str, data: bytes) -> list[Document] | YamlError:
    """Return a file's documents or syntax error, and count its pools. Stops at the first pool beyond a limit."""
    is_full = partial(state.is_full, file)
    before, found = state.parsed.get(file, (None, []))
    if before == data:
        return [] if any(map(is_full, found)) else found
    try:
        parsed = documents(data, keep_ambiguous=True, max_bytes=limits.MAX_FILE_BYTES, until=is_full)
        found = list(flatten_lists(parsed))
    except YamlError as error:
        return error
    if state.excess is None:
        state.parsed[file] = data, found
    return found


def _read_documents(state: _ParseState, file: str, parsed_docs: Sequence[Document]) -> None:
    if not parsed_docs:
        state.skipped.append(Skipped(file, "holds no object", empty=True))
    for document in parsed_docs:
        value = document.value if isinstance(document.value, dict) else {}
        location = f"{file}:{document.line}"
        if PurePath(file).name in _KUSTOMIZATIONS and not value.keys() & {"spec", "items"}:
            state.notes.append(f"{file}: skipped: a Kustomization; its resources and patches are not applied")
        elif is_foreign(value):
            state.notes.append(f"{location}: skipped: {value['kind']}/{name_of(value)} is not a bgplb object")
        elif has_misspelt_group(value):
            state.add_problem(location, "", "apiVersion", value["apiVersion"], API_VERSION)
        else:
            _read_object(state, file, document)


def _read_object(state: _ParseState, file: str, document: Document) -> None:
    value = document.value
    location = f"{file}:{document.line}"
    if not isinstance(value, dict):
        state.add_problem(location, "", "", value, "an object with apiVersion, kind, metadata and spec")
        return
    kind, name = value.get("kind", NO_VALUE), name_of(value)
    if kind in OUTPUT_KINDS:
        text = "another kind: bgplb writes this one itself; remove it from the folder"
        state.add_problem(file, f"{kind}/{name}", "kind", kind, text)
        return
    model = _MODELS.get(kind) if isinstance(kind, str) else None
    if model is None:
        state.problems.append(Problem(location, "", "kind", quoted(kind), f"one of {', '.join(KINDS)} ({API_VERSION})"))
        return
    obj = f"{kind}/{name}"
    if obj in state.seen:
        text = f"another name: {state.seen[obj]} has this one already"
        state.add_problem(location, obj, "metadata.name", name, text)
        return
    if name != UNNAMED:
        state.seen[obj] = location
    cached_value, parsed = state.validated.get(obj, (None, None))
    if parsed is None or cached_value != value:
        try:
            parsed = model.model_validate(value)
        except ValidationError as error:
            state.problems += problems_of(error, model, file, obj, hint)
            return
        state.validated[obj] = value, parsed
    if isinstance(parsed, AddressList):
        _add_list(state, file, parsed)
    elif isinstance(parsed, EdgeGateway) and parsed.spec.gateways is None:
        state.add_problem(file, obj, "spec.nodeSelector", parsed.spec.node_selector, NODE_SELECTOR_RULE)
    else:
        state.objects.append(parsed)
        state.origins[rules.object_ref(parsed)] = file


def _add_list(state: _ParseState, file: str, manifest: AddressList) -> None:
    name = manifest.metadata.name
    state.origins[LIST_KIND, name] = file
    try:
        state.lists[name] = manifest.ranges
    except ValueError as error:
        state.add_problem(file, f"{LIST_KIND}/{name}", "spec.ranges", NO_VALUE, str(error))


_NEWER_DEFAULTS = (
    b',"keep_connections":null',
    b',"assigned_addresses":[]',
    b',"connection_drain_s":86400',
    b',"devices":[]',
    b',"deny":[],"allow_lists":[],"deny_lists":[],"client_connections":0,"client_rate":0,"client_rate_period_s":1',
    b',"backup":"","backup_port":0',
    b',"gateways":[],"lan":""',
    b',"backups":[],"failback_delay_s":60',
    b',"lans":[],"lan_unknown":[],"declared_lans":{}',
    b',"port_mappings":[],"forwards":[],"proxy_neighbors":false',
    b',"cordoned":{},"nodes_not_ready":[]',
    b',"pods":null',
    b',"label":""',
    b',"refused":""',
    b',"max_mtu":0',
    b',"sources":[]}',
    b',"outbound":null',
    b',"node_port":0',
    b',"session_ranges":[]',
    b',"check_interval_s":2}',
    b',"host_backends":{}',
    b',"tls":false,"verify_certificate":false',
    b',"shared_ports":[],"services":null',
    b',"backend_affinity":true',
    b',"optional":false',
    b',"spread":1}',
    b',"decided_by":"leader"',
    b',"assigned_ms":0',
    b',"deleted_by":""',
)
"""Removed in this order. An unmatched brace, which stays, limits an entry to the end of an object."""
_PORT_MARKS = re.compile(rb',"(open|inheriting|hiding)_ports":\[("[^"]*",?)*\]')
"""They record the user's choices, and change nothing that the agents do."""


def digest_of(specs: object) -> str:
    """Hash desired state. Orchestrators compare the result, so a field with its default value must not change it."""
    encoded = _PORT_MARKS.sub(b"", msgspec.json.encode(specs, order="deterministic"))
    for fields in _NEWER_DEFAULTS:
        encoded = encoded.replace(fields, b"}" * (fields.count(b"}") - fields.count(b"{")))
    return sha256(encoded).hexdigest()[:12]


def hint(loc: tuple[int | str, ...], value: Any) -> str:
    """Return advice to append to the error for `value` at the field path `loc`, or ""."""
    match loc, value:
        case ("spec", "forwards" | "portMappings" | "sharedPorts", _, "port"), str():
            if match := re.fullmatch(r"([0-9]{1,5}) ?- ?([0-9]{1,5})", value):
                return f"; for a range, write port: {match[1]} and endPort: {match[2]}"
        case ("spec", "forwards", _, "toPort"), str() if "-" in value:
            return "; give only the first port of the range"
        case ("spec", "forwards", _, "to"), str():
            if match := re.fullmatch(r"([-.\w]{1,253}|\[[0-9A-Fa-f:]{2,39}\])(?::([0-9]{1,5}))?", value):
                advice = "; for each gateway itself, leave out to" if match[1] == "gateway" else ""
                return advice + (f"; give the port as toPort: {match[2]}" if match[2] else "")
    return ""
