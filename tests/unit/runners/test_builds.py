"""The slow tests of one run share a build."""

import os

from tests.support.sites.built import RUN_VARIABLE, once_per_run


def test_a_build_is_repeated_only_in_another_run_or_if_its_product_has_changed(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.support.pinned.may_build", True)
    product = tmp_path / "packages"

    def builds_in(run):
        made = []
        monkeypatch.setenv(RUN_VARIABLE, run)
        once_per_run(product, lambda: made.append(product.touch()))
        return len(made)

    assert [builds_in(run) for run in ("first", "first", "second", "second")] == [1, 0, 1, 0]
    os.utime(product, ns=(1, 1))
    assert [builds_in("second"), builds_in("second")] == [1, 0]
    product.unlink()
    assert builds_in("second") == 1
