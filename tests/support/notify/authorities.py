"""Makes certificate authorities."""

from datetime import UTC, datetime

from orchestrator.pki.authority import CA, Authority


def new_ca():
    authority = Authority(CA, datetime.now(UTC), 1)
    return authority.pem.encode(), authority.key.encode()
