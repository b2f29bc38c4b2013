"""The layouts in which providers publish their ranges. All data is made up."""

import json

import pytest

from orchestrator.manifests.list_files import prefixes, read_list
from tests.support.config.published_lists import ALL, ONE, SEVERAL_SERVICES, SIX, TWO

NODES = [{"range": each, "gre": "203.0.113.12", "hostname": "a.test", "latitude": "52.1"} for each in ALL]
ONE_SERVICE = {
    "Google": {
        "prefixes": [{f"ipv{6 if x == SIX else 4}Prefix": x, "service": "Google Cloud", "scope": x[0]} for x in ALL]
    },
    "Cloudflare": {"result": {"ipv4_cidrs": [ONE, TWO], "ipv6_cidrs": [SIX], "etag": "38f7"}, "success": True},
    "Fastly": {"addresses": [ONE, TWO], "ipv6_addresses": [SIX]},
    "Zscaler hubs": {"cloudName": "example.net", "type": "recommended", "hubPrefixes": ALL},
    "Zscaler nodes": {"example.net": {"continent : EMEA": {"city : Springfield II": NODES}}},
    "array": ALL,
}
DROP = [*(json.dumps({"cidr": each, "sblid": "SBL1", "rir": "x"}) for each in ALL), '{"type":"metadata","records":3}']
GEOFEED = f'{ONE},NL,NL-NH,Amsterdam,1000 AA\n{TWO},US,,"Town, North",\n{SIX},FR,FR-13,Marseille,\n'


@pytest.fixture
def read(tmp_path):
    def read(content, *, admits=False, encoding="utf-8"):
        (tmp_path / "list").write_text(content if isinstance(content, str) else json.dumps(content), encoding)
        ranges = read_list(tmp_path / "list", admits=admits).ranges
        return prefixes(ranges, 4) + prefixes(ranges, 6)

    return read


@pytest.mark.parametrize("provider", ONE_SERVICE)
def test_a_file_of_one_service_is_read_whole(read, provider):
    assert read(ONE_SERVICE[provider], admits=True) == read(ONE_SERVICE[provider], encoding="utf-16") == ALL


@pytest.mark.parametrize("provider", SEVERAL_SERVICES)
def test_several_services_may_be_denied_but_not_allowed_together(read, provider):
    assert read(SEVERAL_SERVICES[provider]) == ALL
    with pytest.raises(ValueError, match=r"(?s)of [23] services.*jq -r .* --allow-file -"):
        read(SEVERAL_SERVICES[provider], admits=True)


@pytest.mark.parametrize(
    "text",
    [
        GEOFEED,
        GEOFEED.rstrip(),
        f"{ONE},None\n{TWO},None,None,None,None\n{SIX},FR,None,None,\n",
        f'"{ONE}","NL","NL-NH","A ""B"", C",""\n{TWO},US,,"No. #1",\n"{SIX}"\n',
        f"# a geofeed\nip_prefix,alpha2code,region,city,postal_code\n{GEOFEED}",
        *(GEOFEED.replace(",", separator) for separator in (" , ", "\t", ";")),
        "\n".join(DROP),
        "\n".join(map(json.dumps, ALL)),
        f"{json.dumps(ALL)}\n# EOF\n",
    ],
)
def test_geofeeds_and_json_lines_are_read(read, text):
    assert read(text, admits=True) == ALL


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (json.dumps(SEVERAL_SERVICES["AWS"])[:-20], "line 1: is invalid JSON"),
        ("\n".join(DROP[:-1]), "lacks its last line"),
        (f"{ONE},None,{TWO}\n", "how to select a column"),
        ([], "has no address"),
        ({"success": False, "result": None}, "without a list of addresses"),
        ({"error": "too many requests", "ip": "192.0.2.7"}, r"unknown layout, with addresses at \.ip;"),
        ({"addresses": [ONE], "retired": [TWO]}, r"at \.addresses\[], \.retired\[];"),
        ({"addresses": [ONE, "192.0.2"]}, r"\.addresses\[]: '192.0.2' must be"),
        (f'{{"addresses": ["{ONE}"], "addresses": ["{TWO}"]}}', "repeats a key"),
        ("[" * 100_000, "levels"),
        ("[" * 50 + "]" * 50, "levels"),
        (f"{ONE},NL\n{TWO},US\n", "how to select a column"),
        ("192.0.2.1,,,192.0.2.9\n", "how to select a column"),
        ("192.0.2.0,24\n", "how to select a column"),
        ("192.0.2.0;24\r\n198.51.100.0;25\r\n", "prefix lengths after ';'"),
        ("# network;length\n192.0.2.128;25;main office\n198.51.100.7;32;\n", "prefix lengths after ';'"),
        ('"2001:db8::";"48"\n;\n# EOF\n', "prefix lengths after ';'"),
        ('"192.0.2.1";"192.0.2.9"\r\n', "how to select a column"),
        ('"192.0.2.0";"255.255.255.0"\r\n', "how to select a column"),
        ('"2001:db8::";"";"2001:db8::ffff"\r\n', "how to select a column"),
        ("192.0.2.1;;192.0.2.9\n", "how to select a column"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_a_cut_or_unknown_file_is_refused(read, content, error):
    with pytest.raises(ValueError, match=error):
        read(content)


def test_a_number_after_a_semicolon_is_a_comment_unless_all_are_prefix_lengths(read):
    assert read("192.0.2.0;24\n192.0.2.7;12\n") == ["192.0.2.0/32", "192.0.2.7/32"]
    assert read("192.0.2.7;32\n") == ["192.0.2.7/32"]


def test_a_semicolon_still_starts_a_comment_that_names_an_address(read):
    assert read(';192.0.2.1\n;;"192.0.2.3"\n192.0.2.7 ; 192.0.2.9\n"192.0.2.7";"was 192.0.2.9"\n') == ["192.0.2.7/32"]
