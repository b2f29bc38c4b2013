"""Manifests that were saved on Windows and then joined."""

from orchestrator.config.yaml_text import documents
from tests.support.config.texts import EDGE_GATEWAY, POOL


def test_byte_order_mark_of_an_appended_file_is_ignored():
    plain = documents(f"{EDGE_GATEWAY}---\n{POOL}".encode())
    for between in ("---\n\ufeff", "\ufeff---\n"):
        text = f"\ufeff{EDGE_GATEWAY}{between}{POOL}".replace("\n", "\r\n")
        assert documents(text.encode()) == documents(text.encode("utf-16-le")) == plain
