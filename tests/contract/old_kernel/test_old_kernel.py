"""Each check of the files `in_*.py` is a test. A file's checks run in order, in one guest."""

import json
import sys

import pytest
from bgplb_lab.old_kernel import machine

from tests.contract.old_kernel import checks, site

TIMEOUT_S = 1200
pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lab, pytest.mark.timeout(TIMEOUT_S + 300)]


def run_checks(module, folder):
    print(machine.run([sys.executable, "-m", f"tests.contract.old_kernel.{module}"], folder, print, TIMEOUT_S))
    return json.loads((folder / checks.RESULTS).read_text())


@pytest.fixture(scope="module")
def site_failures(kernel, tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    site.save(folder / "site")
    return run_checks("in_site", folder)


@pytest.fixture(scope="module")
def bare_failures(kernel, tmp_path_factory):
    return run_checks("in_bare", tmp_path_factory.mktemp("bare"))


@pytest.fixture(scope="module")
def flowtable_failures(kernel, tmp_path_factory):
    return run_checks("in_flowtable", tmp_path_factory.mktemp("flowtable"))


@pytest.mark.parametrize("check", checks.names_in("in_site"))
def test_a_site(site_failures, check):
    assert not site_failures[check], site_failures[check]


@pytest.mark.parametrize("check", checks.names_in("in_bare"))
def test_a_bare_kernel(bare_failures, check):
    assert not bare_failures[check], bare_failures[check]


@pytest.mark.parametrize("check", checks.names_in("in_flowtable"))
def test_an_operators_flowtable(flowtable_failures, check):
    assert not flowtable_failures[check], flowtable_failures[check]
