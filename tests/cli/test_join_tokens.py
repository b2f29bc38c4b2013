"""What a join token admits. Joins against a real etcd are in tests/contract/auth."""

from datetime import UTC, datetime, timedelta

import pytest

from orchestrator.site.join.protocol import Denied, Token
from orchestrator.site.join.registry import Records

NOW, TTL = datetime(2030, 1, 1, tzinfo=UTC), timedelta(hours=1)
TOKEN = Token("a" * 8, "b" * 32, "c" * 64)


def issued(**limits):
    records = Records()
    records.add_token(TOKEN, NOW, TTL, **limits)
    return records


def use(records, name="gw-a", at=NOW, secret=TOKEN.secret, **options):
    return records.authorise(TOKEN.id, secret, name, at, **options)


def test_a_token_ends_with_its_lifetime():
    assert use(issued(), at=NOW + TTL - timedelta(seconds=1))
    with pytest.raises(Denied, match="has expired"):
        use(issued(), at=NOW + TTL)


@pytest.mark.parametrize("cluster", [False, True])
def test_a_token_admits_either_gateways_or_a_cluster(cluster):
    assert use(issued(cluster=cluster), cluster=cluster)
    with pytest.raises(Denied, match="is for"):
        use(issued(cluster=cluster), cluster=not cluster)


def test_a_token_admits_only_its_number_of_gateways():
    records = issued(uses=2)
    for name in ("gw-a", "gw-b"):
        use(records, name).used_by.append(name)
    with pytest.raises(Denied, match="used up"):
        use(records, "gw-c")


def test_a_token_needs_its_secret_and_name_and_can_be_revoked():
    records = issued(name="gw-a")
    with pytest.raises(Denied, match="is wrong"):
        use(records, secret="d" * 32)
    with pytest.raises(Denied, match="for the name gw-a"):
        use(records, "gw-b")
    use(records).revoked = True
    with pytest.raises(Denied, match="is revoked"):
        use(records)
