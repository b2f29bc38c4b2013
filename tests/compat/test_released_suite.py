"""The quick tests of the latest release pass on the current code."""

import pytest

from tests.compat.released_suite import MARKS, SUITES, unexpected_results
from tests.compat.releases import RELEASES

pytestmark = MARKS


@pytest.mark.parametrize(("release", "folder"), [each for each in SUITES if list(RELEASES)[-1] in each])
def test_only_the_listed_tests_of_a_release_fail(tmp_path_factory, release, folder):
    report = unexpected_results(tmp_path_factory.mktemp("r"), release, folder)
    assert not report, report
