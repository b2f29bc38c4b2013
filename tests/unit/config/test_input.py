"""The readers accept what common tools write, and name the cause when they reject a value."""

import re
from ipaddress import ip_address, ip_network

import pytest
import yaml
from hypothesis import given, seed
from hypothesis import strategies as st

from orchestrator.cli.config import config_model
from orchestrator.config.example import example_text
from orchestrator.config.files import parse
from orchestrator.config.problems import ConfigError
from orchestrator.config.yaml_text import YamlError, documents
from orchestrator.manifests.example import example_manifests
from orchestrator.manifests.loader import read_intent
from orchestrator.manifests.skipped import objects_in
from tests.support.config.forms import ADDRESSES, FORMS, PLAIN, SERVICE, with_addresses
from tests.support.config.manifests import read, refusal
from tests.support.config.texts import EDGE_GATEWAY, POOL

ROLES = ("orchestrator", "edge-agent", "node-agent", "cli", "site")


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_every_manifest_format_and_encoding_gives_the_same_specs(form: str, encoding: str) -> None:
    intent = read_intent({"a.json" if "json" in form else "a.yaml": FORMS[form].encode(encoding)}, "folder")
    assert intent.problems == ()
    assert intent.digest() == read({"a.yaml": PLAIN}).digest()


@pytest.mark.parametrize("entries", ADDRESSES)
def test_ranges_and_addresses_become_prefixes(entries: str) -> None:
    assert read({"a.yaml": with_addresses(entries)}).pools[0].addresses == ADDRESSES[entries]


def test_pool_fields_are_validated_against_an_address_range() -> None:
    text = with_addresses("192.0.2.10-192.0.2.20") + "  excluded: [192.0.2.11-192.0.2.13]\n"
    text += "  healthCheck: {address: 192.0.2.20, port: 80, path: /, host: '[2001:db8::1]:80'}\n"
    (pool,) = read({"a.yaml": text}).pools
    assert pool.excluded == ("192.0.2.11/32", "192.0.2.12/31")
    assert pool.health_check and pool.health_check.host == "[2001:db8::1]:80"
    assert "spec.excluded[0]" in refusal({"a.yaml": text.replace("2.13", "2.21")})[0]
    other = POOL.replace("pool-1", "pool-2").replace("192.0.2.0/26", "192.0.2.20")
    assert "does not overlap" in refusal({"a.yaml": text, "b.yaml": other})[0]
    ragged = ", ".join(f"2001:db8:{number}::1-2001:db8:{number}:ffff:ffff:ffff:ffff:fffe" for number in range(1, 8))
    assert "at most 1024 prefixes" in refusal({"a.yaml": with_addresses(ragged)})[0]


def test_every_entry_of_a_pool_may_be_a_range_of_1_to_254():
    def folder(*entries):
        return {"a.yaml": with_addresses(", ".join(entries)).replace("192.0.2.0/24", "10.0.0.0/16")}

    ranges = [f"10.0.{number}.1-10.0.{number}.254" for number in range(64)]
    (pool,) = read(folder(*ranges)).pools
    assert len(pool.addresses) == 64 * 14
    (problem,) = refusal(folder(*ranges[1:], "10.0.5.254-10.0.6.0"))
    assert "spec.addresses[63]" in problem and "overlap 10.0.5.1-10.0.5.254" in problem


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("b.yaml", SERVICE),
        ("b.yaml", "apiVersion: whereabouts.cni.cncf.io/v1alpha1\nkind: IPPool\n"),
        ("b.yaml", "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n"),
        ("b.yaml", "apiVersion: v1\nkind: List\nitems: []\n"),
        ("b.yaml", "# later\n"),
        ("kustomization.yaml", "resources: [a.yaml]\n"),
    ],
)
def test_foreign_objects_and_empty_files_are_skipped_with_a_note(name: str, text: str) -> None:
    intent = read({"a.yaml": PLAIN, name: text})
    assert len(intent.pools) == 1
    assert [note.split(":")[0] for note in intent.notes] == [name]
    assert "an empty folder deletes nothing" in refusal({name: text})[0]


@pytest.mark.parametrize("kind", ["EIPPool", "EIPool", "eippool", "IPPool", "Pool"])
@pytest.mark.parametrize("group", ["networking.example.net", "networking.exmaple.net", "lb.example.org"])
def test_a_misspelt_kind_or_group_is_an_error(kind: str, group: str) -> None:
    pool = POOL.replace("EIPPool", kind).replace("networking.example.net", group)
    assert read({"a.yaml": EDGE_GATEWAY, "b.yaml": pool}).ok == (kind == "EIPPool" and "exmaple" not in group)


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ("64512", "064512", "spec.edges[0].asn: value '064512': ambiguous: a leading zero"),
        ("64513", "064519", "without a leading zero"),
        ("64513", "!!int '064513'", "a leading zero"),
        ("64513", "1:30", "base 60"),
        ("64513", "1.10", "decimal digits only"),
        ("64513", "'64513'", "the quotes make it a string"),
        ("64513", "0x" + "f" * 5000, "too many digits"),
        ("false", "!!bool maybe", "not a valid !!bool"),
        ("false", "!!null true", "not a valid !!null"),
        ("false", "!vault x", "the tag !vault"),
        ("gw-b", "no", "as booleans, so quote it"),
        ("  gateways", "\tgateways", "a.yaml:7: not valid YAML: the line is indented with a tab"),
        ("gw-b", "gw\x1b", r"a.yaml:7: not valid YAML: control character \x1b"),
        ("external-ip-pool-1", r'"a\e[2J"', r"EIPPool/a\x1b[2J: metadata.name: value 'a\x1b[2J'"),
        ("apiVersion: ", "apiVersion:\xa0", "line 1 has a no-break space"),
        ("apiVersion", "```yaml\napiVersion", "line 1 has a Markdown code fence"),
        ("apiVersion", "// pools\napiVersion", "line 1 has a // comment"),
        ("64512", "64512, <<: {asn: 1}", "put '<<' first"),
        ("autoAssign: false", "autoAsign:", "unknown field"),
    ],
    ids=lambda value: value[:20],
)
def test_manifest_error_names_the_cause(old: str, new: str, cause: str) -> None:
    assert cause in refusal({"a.yaml": PLAIN.replace(old, new)})[0]


@pytest.mark.parametrize("role", ROLES)
def test_configuration_files_reject_octal(role: str) -> None:
    with pytest.raises(ConfigError, match="value '010': ambiguous: a leading zero"):
        parse(b"name: 010\nmanifests: 010\n", config_model(role), "f.yaml")


def test_yaml_alias_expansion_is_bounded() -> None:
    text = "a0: &a0 x\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(20))
    with pytest.raises(YamlError, match="expand to too much"):
        documents(text.encode())


def uncommented(example: str) -> str:
    return re.sub(r"(?m)^( *)# ([a-z]\w*:( \S+| [\[{].*)?)$", r"\1\2", example)


def test_the_example_manifests_are_valid_also_with_every_option() -> None:
    plain, full = read({"a.yaml": example_manifests()}), read({"a.yaml": uncommented(example_manifests())})
    assert (plain.problems, full.problems) == ((), ())
    assert full.edge_gateways == plain.edge_gateways
    assert full.pools[0].health_check and not plain.pools[0].health_check


@seed(1)
@given(st.from_regex(r"\+?0{0,2}[0-9]{1,5}([_:.][0-5][0-9])?", fullmatch=True))
def test_manifest_integer_is_parsed_as_decimal_or_rejected(number: str) -> None:
    intent = read({"a.yaml": PLAIN.replace("priority: 10", f"priority: {number}")})
    if intent.ok or re.fullmatch("[1-9][0-9]*", number):
        assert intent.pools[0].priority == int(number)


@seed(2)
@given(st.sampled_from(["192.0.2.0", "2001:db8::"]), st.integers(0, 255), st.integers(0, 255))
def test_pool_address_range_becomes_prefixes_covering_exactly_its_addresses(base: str, first: int, last: int) -> None:
    start = ip_address(base)
    intent = read({"a.yaml": with_addresses(f"{start + first}-{start + last}")})
    assert intent.ok == (first <= last)
    covered = [address for pool in intent.pools for prefix in pool.addresses for address in ip_network(prefix)]
    assert covered == [start + offset for offset in range(first, last + 1)]


WORDS = st.text("01789:._-exonN~<= \tä", max_size=6)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | WORDS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(WORDS, inner, max_size=3),
    max_leaves=8,
)


@seed(3)
@given(VALUES, st.booleans())
def test_yaml_loader_round_trips_values_written_by_safe_dump(value: object, flow: bool) -> None:
    twice = {"a": value, "b": value}  # the dumper writes an alias
    assert documents(yaml.safe_dump(twice, default_flow_style=flow).encode())[0].value == twice


DAMAGE = st.sampled_from(
    [
        *("", "~", "[]", "{}", "[[1]]", "{a: }", "010", ".nan", "0b_", "*a", "&a [*a]", "\t", "\n---\n", "List", "<<"),
        *("!!int ''", "!!float x", "!!binary eA==", "!!set {a}", r'"\e"', r'"\ud800"', "fe80::1%a-b", "\u202e"),
    ]
)


@pytest.mark.parametrize("role", ["manifests", "node-agent", "site"])
def test_damaged_files_give_printable_errors_and_never_crash(role: str) -> None:
    example = example_manifests() if role == "manifests" else example_text(config_model(role), role)
    text = re.sub(r"(?m)^ *#.*\n", "", uncommented(example))

    @seed(4)
    @given(st.sampled_from([word.span() for word in re.finditer(r"[-\w./]+", text)]), DAMAGE)
    def check(span: tuple[int, int], damage: str) -> None:
        data = (text[: span[0]] + damage + text[span[1] :]).encode()
        if role == "manifests":
            intent = read_intent({"a.yaml": data}, "folder")
            assert intent.problems or intent.pools, "damage must not make a pool disappear"
            assert objects_in(data)
            assert all(str(problem).isprintable() for problem in intent.problems)
        else:
            assert all(line.isprintable() for line in config_errors(data, role))

    check()


def config_errors(data: bytes, role: str) -> list[str]:
    try:
        parse(data, config_model(role), "f.yaml")
    except ConfigError as error:
        return [str(problem) for problem in error.problems]
    return []


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("second", ["      - 192.0.2.200", "     -192.0.2.200"])
def test_misindented_yaml_list_item_is_rejected_instead_of_read_as_an_address_range(second, newline):
    text = "# Zürich\n" + POOL.replace("192.0.2.0/26", f"192.0.2.11\n{second}")
    (error,) = refusal({"a.yaml": EDGE_GATEWAY, "b.yaml": text.replace("\n", newline)})
    assert "spec.addresses[0]" in error and "line 10 looks like a list item" in error


def test_a_misindented_list_item_is_rejected_in_every_file():
    with pytest.raises(ConfigError, match=r"etcd\.ca: .* line 4 looks like a list item"):
        parse(b"etcd:\n  endpoints: ['https://10.0.0.1:1']\n  ca: /a\n    - /b\n", config_model("cli"), "cli.yaml")
    with pytest.raises(YamlError, match="line 2 looks like a list item"):
        documents(b"- a\n  - b\n")


def test_yaml_loader_accepts_line_wrapped_strings_and_address_ranges():
    note = "  annotations:\n    note: as kubectl\n      - which wraps text - prints it\nspec:"
    text = POOL.replace("spec:", note).replace("192.0.2.0/26", "192.0.2.8 -\n      192.0.2.15")
    assert read({"a.yaml": EDGE_GATEWAY, "b.yaml": text}).pools[0].addresses == ("192.0.2.8/29",)
    assert documents(b"a: 'x\n  - y'\nb: >\n  x\n  - y\n")[0].value == {"a": "x - y", "b": "x - y\n"}


def forward(fields):
    return f"{POOL}  forwards: [{{address: 192.0.2.1, protocol: TCP, {fields}}}]\n"


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        (POOL + SERVICE, "separate objects with a line '---'"),
        ("listen: [::1]:9177\n", 'in quotes: "[::1]:9177"'),
        ("endpoint: 2001:db8::\n", 'in quotes: "2001:db8::"'),
        (POOL.replace("192.0.2.0/26", "2001:db8::"), 'quote it: "2001:db8::"'),
        (forward("port: 80-90"), "port: 80 and endPort: 90"),
        (forward("port: 80, to: '10.0.0.1:8080'"), "toPort: 8080"),
        (forward("port: 80, to: gateway"), "leave out to"),
    ],
)
def test_common_manifest_mistake_gets_a_suggested_fix(text, advice):
    assert advice in refusal({"a.yaml": EDGE_GATEWAY, "b.yaml": text})[0]


def test_default_check_settings_keep_the_digest_of_earlier_releases():
    checks = (
        "  healthCheck: {address: 192.0.2.10, port: 80}\n  forwards: [{address: 192.0.2.10, protocol: TCP, port: 80}]"
    )
    assert read({"a.yaml": f"{EDGE_GATEWAY}---\n{POOL}{checks}\n"}).digest() == "ccb75c7f1c2a"
