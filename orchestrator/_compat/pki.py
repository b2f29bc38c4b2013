"""The released `orchestrator.kube.enrolment.identity.Authority`."""

from datetime import UTC, datetime

from orchestrator.pki import authority


class Authority(authority.Authority):
    """A CA that is loaded from PEM, and signs the CSRs of Kubernetes nodes."""

    def __init__(self, certificate: bytes, key: bytes) -> None:
        unused = datetime.min.replace(tzinfo=UTC)  # `sign` is given the time
        super().__init__(authority.CA, unused, authority.LIFETIME.days, (certificate, key))
