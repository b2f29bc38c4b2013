"""The scan behind tests/e2e/install/test_manual.py."""

from tests.support.repository.pages import Page
from tests.support.repository.shell_lines import apt_packages, programs, shell_lines


def test_the_scan_finds_programs_and_packages():
    text = (
        "Run `apt-get install -y jq bgplb`.\n\n    dig | wc\n\n  ```sh\n  A=1 curl 'x | y' && (sudo ss)  # | z\n  ```\n"
    )
    page = Page("", f"{text}```console\ngw-a# wg show\npeer: none\n```\n```sh\ncat <<END\nkind: Secret\nEND\n```\n")
    found = {name for line in shell_lines(page) for name in programs(line)}
    assert (found, apt_packages(page)) == ({"dig", "wc", "curl", "sudo", "ss", "wg", "cat"}, {"jq"})
