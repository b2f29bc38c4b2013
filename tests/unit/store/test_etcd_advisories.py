"""The verdict on an etcd version, at the boundaries that etcd's releases give."""

import pytest

from orchestrator.store.etcd.advisories import open_advisories


@pytest.mark.parametrize(
    ("versions", "count"),
    [
        ("3.3.99 3.4.23 3.4.41 3.5.16 3.5.27 3.6.8", 6),
        ("3.4.42 3.4.43 3.5.28 3.5.29 3.6.9 3.6.10", 4),
        ("3.4.44 3.4.45 3.5.30 3.5.32 3.6.11 3.6.13 3.7.0", 3),
        ("3.5.33 3.5.36 3.6.14 3.6.17 3.7.1 3.7.4", 1),
        ("3.5.37 3.5.100 3.6.18 3.7.5 3.8.0 4.0.0", 0),
    ],
)
def test_open_advisories(versions: str, count: int) -> None:
    assert {len(open_advisories(each)) for each in versions.split()} == {count}
