import pytest

from tests.support.notify.receivers import HttpReceiver


@pytest.fixture
def web(monkeypatch):
    for name in ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with HttpReceiver() as server:
        yield server
