"""Ages the certificates of hosts from the packages, since no test may set a clock."""

from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path

from cryptography import x509

from orchestrator.pki.authority import CA_DAYS, LIFETIME, Authority
from orchestrator.pki.keys import expiry_of
from tests.support.sites.home_site import SERVER
from tests.support.sites.several_servers import SeveralServers


class AgingServers(SeveralServers):
    command_s = 240

    def etc(self, host: str) -> Path:
        return Path(f"/proc/{self[host].pid}/root/etc/bgplb")

    def age(self, hosts, days_left: float, *, ca: bool = False) -> None:
        """Make the hosts' certificates, or their CA's, end in `days_left`, with dates as 0.6.0 gives them."""
        pair = tuple((self.etc(SERVER) / f"site/pki/ca.{kind}").read_bytes() for kind in ("pem", "key"))
        days, aged = CA_DAYS if ca else LIFETIME.days, {}
        authority = Authority("", datetime.now(UTC) + timedelta(days=days_left - days), days, pair)
        for etc in map(self.etc, hosts):
            for file in (each for each in etc.rglob("*.pem") if (each.stem == "ca") == ca):
                old, record = file.read_bytes(), etc / "joined.json"
                new = aged.setdefault(old, authority.renew(x509.load_pem_x509_certificate(old)).encode())
                file.write_bytes(new)
                record.write_text(record.read_text().replace(sha256(old).hexdigest(), sha256(new).hexdigest()))
        self[SERVER].run("sync", "-f", "/etc/bgplb")

    def ca_days_left(self, host: str) -> int:
        return (expiry_of((self.etc(host) / "ca.pem").read_text()) - datetime.now(UTC)).days
