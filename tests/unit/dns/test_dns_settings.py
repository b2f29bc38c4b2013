"""Key files and dns.yaml, as programs and people write them."""

import json
from pathlib import Path

import pytest

from orchestrator.config.problems import ConfigError
from orchestrator.dns.records import RecordKeeper
from orchestrator.dns.settings import Key, as_text, digest, parse, parse_key
from tests.support.repository.pages import read_page

SECRET = "//m8H/4khmImP3L2Q4f+//O0j9m1K3NeNGdbjEVJj7A="
BIND = f'key "bgplb" {{\n\talgorithm hmac-sha256;\n\tsecret "{SECRET}";\n}};\n'
KNOT = f"key:\n  - id: bgplb\n    algorithm: hmac-sha256\n    secret: {SECRET}\n"
POWERDNS = f"bgplb. hmac-sha256. {SECRET}\n"
"""The forms are those that BIND 9.18, Knot 3.2 and PowerDNS 4.7 print."""
FILE = f"names:\n- name: www.example.net\n  server: ns.example.net\n  key: {{name: bgplb, secret: {SECRET}}}\n"


def read(text):
    return parse(text.encode(), Path("dns.yaml"))


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize(
    "text",
    [
        *(BIND.replace("};", f"{each}\n}};") for each in ('# secret "AAAA";', '// secret "AAAA"; }', f"/* {BIND} */")),
        f'# the "zone\n{BIND}update-policy {{\n\t  grant bgplb name www.example.net ANY;\n}};\nnsupdate -k <keyfile>',
        f'{BIND}zone "example.net" {{ allow-update {{ key "bgplb"; }}; }};',
        f'key BGPLB. {{ secret "{SECRET[:8]}\n {SECRET[8:]}"; algorithm "HMAC-SHA256"; }};',
        KNOT,
        f"# hmac-sha256:bgplb:AAAA\n{KNOT}#    secret: AAAA",
        KNOT.replace(SECRET, f'"{SECRET}" # new') + "acl:\n  - id: update\n    key: bgplb\n",
        f"Create new TSIG key bgplb hmac-sha256 {SECRET}\n",
        POWERDNS,
        f"# hmac-sha256:bgplb:AAAA\nhmac-sha256:bgplb:{SECRET}",
    ],
)
def test_key_files(text, newline):
    assert parse_key(text.replace("\n", newline), "file") == Key(name="bgplb", secret=SECRET)


@pytest.mark.parametrize("text", [BIND * 2, KNOT * 2, POWERDNS * 2, BIND.replace("};", 'secret "AAAA"; };')])
def test_no_key_is_chosen_among_several(text):
    with pytest.raises(ConfigError, match="it has 2"):
        parse_key(text, "file")


def test_names_are_normalised():
    assert read(FILE.replace(".net", ".NET.").replace("bgplb", "Bgplb.")) == read(FILE)
    assert read(FILE.replace("www", "Straße"))[0].name == "xn--strae-oqa.example.net"


def test_a_list_may_be_commented_out():
    assert read("names:\n") == () and read(f"{FILE}  retired:\n  ports:\n") == read(FILE)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (FILE.replace("www", "*"), "dns.yaml:2: not valid YAML: put a wildcard in quotes"),
        (f"{FILE}  ttl: 5", "names[0].ttl: value hidden: unknown field; known here: name, server"),
        (f"{FILE}  tokn: hunter2", "tokn: value hidden: unknown field"),
        (f"{FILE}  token: hunter2", "token: value hidden: must be left out with a server"),
        (f"{FILE}ttl_s: 5", "known here: names, schema"),
        (FILE.replace("names", "domains"), "domains: value hidden: unknown field"),
        (FILE.replace("secret", "algoritm: hmac-sha1, secret"), "key.algoritm"),
        ("names: [{name: a.example}]", "server: missing: must be given, unless"),
        ("schema: 2\nnames: {}", "schema: value '2': must be at most 1; a later version"),
    ],
)
def test_mistakes_are_named(text, message):
    with pytest.raises(ConfigError) as caught:
        read(text)
    assert message in str(caught.value)


def test_a_field_of_a_later_version_is_kept_and_reported():
    (name,) = read(f"{FILE}  login: hunter2")
    warning = RecordKeeper(name, (), None).warning()
    assert "login" in warning.detail and not warning.urgent
    assert "hunter2" in as_text([name]) and "hunter2" not in repr(name) + warning.detail


def test_without_new_features_the_file_and_its_digest_are_those_of_the_last_release():
    text = json.loads((Path(__file__).parents[3] / "tests/migrations/hosts/0.5.0.json").read_text())["etc/dns.yaml"]
    assert as_text(read(text)) == text
    assert digest(read(FILE)) == "a7c4a808c80d" != digest(read(f"{FILE}  ports: [443]"))


def test_the_manuals_file_is_valid():
    (text,) = read_page("docs/reference/dns.md").section("dns.yaml").blocks("yaml")
    assert [each.model_extra for each in read(text)] == [{}, {}]
