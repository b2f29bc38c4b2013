"""Sizes the conntrack table of a guest with 1 GB. The limit is global, so no namespace can test it."""

from dataplane.conntrack.size import raise_limit
from dataplane.host.usage import NETFILTER, conntrack


def test_the_table_is_raised_to_the_configured_size_or_by_memory_and_never_lowered(tmp_path):
    assert conntrack().limit <= 8192
    setting = tmp_path / "etc/sysctl.d/own.conf"
    setting.parent.mkdir(parents=True)
    setting.write_text("net.netfilter.nf_conntrack_max = 20000\n")
    assert raise_limit(root=tmp_path) == conntrack().limit == 20_000
    assert raise_limit(root=setting.parent) == conntrack().limit == 65_536
    assert int((NETFILTER / "nf_conntrack_buckets").read_text()) == 65_536
    assert raise_limit(root=tmp_path) is None and conntrack().limit == 65_536
